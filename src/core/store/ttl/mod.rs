//! Keys with a TTL. The leader of a shard proposes to remove each key when its TTL is over. A removal
//! is an entry of the log like any write, so all replicas and readers agree on it. [`clock`] counts the time of a
//! shard, and [`offsets`] carries it over stops. [`followers`] brings the leader's time to a follower's reads, and
//! [`requests`] keeps requests from finding a key that is not removed yet.
//!
//! Invariant: the leader knows the next keys that expire. After its election it walks over the rows that have a TTL, a
//! lock or a write id, in slices, and again when it has removed the keys that it knew (workload `ttls`). The engine
//! finds these rows without reading the others (test `an_election_reads_only_the_rows_with_locks_and_ttls`).

mod clock;
mod drive;
mod followers;
mod known;
mod offsets;
mod requests;
mod wall_clocks;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use self::{
    clock::{Clock, Stall, applied_time},
    known::{KNOWN_BYTES, Known},
    wall_clocks::WallClocks,
};
use super::{
    StoreConfig,
    budget::Budget,
    feature::{Conditions, Context, Feature},
    lifecycle::replica::Replicas,
    readers::job::Slice,
};
use crate::{
    claim::{self, AsOf, Claim},
    engine::{EngineError, Flagged, View},
    invariant::invariant,
    planted,
    probe::probe,
    raft::{Group, Outcome},
    shard::{Head, KvMachine, OVERDUE_MILLIS, Reply},
    threshold::{Threshold, threshold},
    types::{Instant, KeyRange, ShardId},
    wire::LockOwner,
};

/// Bytes of rows that one turn looks at.
const SLICE_BYTES: Threshold<u64> = threshold!("expiry-slice-bytes", 256 << 10);
/// Bytes of keys that one entry removes, and one key more.
const ENTRY_BYTES: Threshold<usize> = threshold!("expiry-entry-bytes", 16 << 10);
/// Keys that are known of each shard at least, however many shards there are.
const KNOWN_MIN: usize = 1024;
/// Keys that are known of one shard at most. In a server only the memory limits them.
const KNOWN_MAX: Threshold<usize> = threshold!("known-expiries", usize::MAX);
/// The leader writes the time down after so many milliseconds without another entry that has one. A shard loses that
/// much at most if all its replicas restart, and the wall clocks cannot measure the stop.
const TIME_MAX: Threshold<u64> = threshold!("shard-time-millis", 60_000);
/// A shard proposes no further batch while so many keys are being removed, so that many expiries do not fill its turns.
const REMOVING_MAX: Threshold<usize> = threshold!("expiring-keys", 128);

/// Bytes of keys that one entry of this store removes, and one key more.
fn entry_bytes(config: &StoreConfig) -> usize {
    ENTRY_BYTES.get().min(config.group.max_entry_bytes as usize / 2)
}

/// The keys of a shard that expire next, as its leader knows them.
struct Expiries {
    /// The term of the leader.
    term: u64,
    /// When this store noticed that term.
    since: Instant,
    /// Whether the shard may have been unable to take writes since the last time in its log. Each term begins so.
    has_had_outage: bool,
    /// The number of pending `SetClock` proposals.
    logging_clock: usize,
    /// The time of the shard at the last call of [`Ttls::expiries`].
    time: u64,
    known: Known,
    /// How many keys may be known.
    known_max: usize,
    /// Whether the walk over the rows has to begin. It waits until all entries of earlier leaders are applied.
    must_walk: bool,
    /// Whether a replica may have missed some time, and needs an entry that has it.
    must_write_time: bool,
    /// By token of a proposal under way: its keys with their expiries, the earliest first.
    removing: BTreeMap<u64, Vec<(Bytes, u64)>>,
}

impl Expiries {
    fn new(group: &Group<KvMachine>, machine: &KvMachine, now: Instant) -> Expiries {
        // At time zero no key had a TTL, if the entries of all earlier leaders are applied.
        let must_walk = machine.time() > 0 || !group.has_applied_own_term();
        probe!(Ttls, machine.time() > 0, "a new leader goes on with the time of its shard");
        Expiries {
            term: group.leadership().1,
            since: now,
            has_had_outage: true,
            logging_clock: 0,
            time: 0,
            known: Known::default(),
            known_max: KNOWN_MIN,
            must_walk,
            must_write_time: must_walk,
            removing: BTreeMap::new(),
        }
    }

    /// Whether the walk has to wait until expired keys are removed.
    fn is_jammed(&self) -> bool {
        self.known.is_jammed(self.time, self.known_max)
    }

    fn is_overdue(&self, due: u64) -> bool {
        due < self.time.saturating_sub(OVERDUE_MILLIS)
    }

    /// Whether reads have to wait for a removal.
    fn has_overdue(&self) -> bool {
        self.has_due_before(self.time.saturating_sub(OVERDUE_MILLIS))
    }

    /// Whether a known key that is not removed yet was due before `time`.
    fn has_due_before(&self, time: u64) -> bool {
        let removing = self.removing.values().filter_map(|keys| Some(keys.first()?.1));
        removing.chain(self.known.first_due()).any(|due| due < time)
    }

    /// The keys of the next proposal, if one is due; none where it only writes the time. Keys wait for the proposal
    /// under way, so that an entry has many, but not until reads would wait for them.
    fn next_removal(&mut self, written: u64, bytes_max: usize) -> Option<Vec<(Bytes, u64)>> {
        let is_urgent = self.known.first_due().is_some_and(|due| self.is_overdue(due));
        let may_add = is_urgent && self.removing.values().map(Vec::len).sum::<usize>() < REMOVING_MAX.get();
        if !self.removing.is_empty() && !may_add {
            return None;
        }
        let expired = self.known.take_expired(self.time, bytes_max);
        invariant!(expired.iter().all(|(_, due)| *due < self.time), "a key is to be removed before its expiry");
        let must_write_time = self.must_write_time || self.time > written + TIME_MAX.get();
        (!expired.is_empty() || must_write_time && self.known.has_some()).then_some(expired)
    }

    /// These keys were not removed. They are tried again in the next turn or tick.
    fn take_back(&mut self, keys: Vec<(Bytes, u64)>) {
        self.must_write_time = true;
        for (key, due) in keys {
            probe!(Ttls, "a removal of expired keys fails and is tried again");
            self.known.return_key(key, due, self.known_max);
        }
    }

    /// Looks at the flagged rows of the shard, as many as the budget allows, and collects their locks. It moves `from`
    /// on to the next one, and says whether there is none.
    fn look(
        &mut self,
        view: &View,
        from: &mut Vec<u8>,
        machine: &KvMachine,
        budget: &mut Budget,
        locks: &mut Vec<(Bytes, LockOwner)>,
    ) -> Result<bool, EngineError> {
        let end = &machine.shard().range.end;
        let Flagged { keys, next, rows_seen, .. } = view.flagged_keys(from, end, budget.rows_left())?;
        let passed = rows_seen.saturating_sub(keys.len());
        for key in keys {
            from.clone_from(&key);
            if budget.is_over() || self.is_jammed() {
                return Ok(false);
            }
            let head = Head::read(view, &key)?.unwrap_or_default();
            // A value that is read counts in full, or a slice would need more than one prefetch brings.
            budget.take(key.len() + if head.is_long() { head.bytes } else { head.bytes.min(KNOWN_BYTES) });
            let row = head.row;
            if let Some(lock) = row.lock {
                probe!(Ttls, "a leader finds a hold on its walk");
                planted!(MissOldHolds, continue);
                claim::report(|| Claim::Found(key.clone().into()));
                locks.push((key.into(), lock.owner));
            } else if let Some(due) = row.due(machine.outage_millis()) {
                probe!(Ttls, "a leader finds a key with a lifetime on its walk");
                claim::report(|| Claim::Found(key.clone().into()));
                self.known.insert(key.into(), due, self.known_max);
            }
        }
        budget.take_rows(passed);
        let Some(next) = next else { return Ok(true) };
        *from = next;
        Ok(false)
    }
}

/// The next step of a leader with expired keys.
struct Plan {
    /// The keys of a proposal that is due; empty if the proposal only writes the time.
    removal: Option<Vec<(Bytes, u64)>>,
    /// Whether reads have to wait for the removals proposed so far.
    has_overdue: bool,
}

/// The shards of this store in which a key ever had a TTL.
#[derive(Default)]
pub(super) struct Ttls {
    clocks: BTreeMap<ShardId, Clock>,
    /// Of the shards that this store leads.
    expiries: BTreeMap<ShardId, Expiries>,
    /// The next key of each walk under way.
    walks: BTreeMap<ShardId, Vec<u8>>,
    /// The walks that wait for the next tick, since they have met a damaged value.
    paused: BTreeSet<ShardId>,
    /// Shards whose last proposal is done, and that may have more expired keys.
    next: BTreeSet<ShardId>,
    pub wall_clocks: WallClocks,
    last_stall: Option<Stall>,
}

impl Ttls {
    /// Whether a key of `shard` ever had a TTL.
    pub fn has_clock(&self, shard: ShardId) -> bool {
        self.clocks.contains_key(&shard)
    }

    /// The expiries of a shard that this store leads, as of now. They are found anew in each term.
    fn expiries<'a>(&mut self, shard: ShardId, cx: &Context<'a>) -> Option<(&mut Expiries, &'a KvMachine)> {
        let group = cx.replicas.group(shard).filter(|group| group.leads());
        let Some((group, machine)) = group.and_then(|group| Some((group, group.machine()?))) else {
            self.expiries.remove(&shard);
            return None;
        };
        let keys = cx.config.requests_bytes_max / KNOWN_BYTES / (self.expiries.len() + 1);
        let expiries = self.expiries.entry(shard).or_insert_with(|| Expiries::new(group, machine, cx.now));
        if expiries.term != group.leadership().1 {
            *expiries = Expiries::new(group, machine, cx.now);
        }
        let clock = self.clocks.entry(shard).or_insert(Clock { since: cx.now, time: 1, has_gap: false });
        planted!(OwnTime, *clock = Clock { since: Instant(1), time: 1, has_gap: false });
        expiries.time = clock.at(cx.now).max(machine.time());
        expiries.known_max = keys.max(KNOWN_MIN).min(KNOWN_MAX.get());
        Some((expiries, machine))
    }

    /// After a turn of `shard`: a new leader begins its walk.
    pub fn begin_walk(&mut self, shard: ShardId, cx: &Context) {
        if !self.clocks.contains_key(&shard) {
            return;
        }
        let has_all = cx.replicas.group(shard).is_some_and(Group::has_applied_own_term);
        planted!(WalkTooSoon, let has_all = true);
        if has_all
            && let Some((expiries, machine)) = self.expiries(shard, cx)
            && std::mem::take(&mut expiries.must_walk)
        {
            let start = machine.shard().range.start.clone();
            self.walks.insert(shard, start);
        }
    }

    /// A merge has brought the rows from `start` on. A walk under way reaches them by itself.
    pub fn walk_from(&mut self, shard: ShardId, start: &[u8], cx: &Context) {
        if self.has_clock(shard) && self.expiries(shard, cx).is_some_and(|(expiries, _)| !expiries.must_walk) {
            self.walks.entry(shard).or_insert_with(|| start.to_vec());
        }
    }

    /// The leader of `shard` may not know the locks from this key on.
    pub fn first_key_not_walked(&self, shard: ShardId, replicas: &Replicas) -> Option<&[u8]> {
        let group = replicas.group(shard)?;
        let expiries = self.expiries.get(&shard).filter(|own| own.term == group.leadership().1);
        let has_begun = applied_time(shard, replicas).is_none() || expiries.is_some_and(|expiries| !expiries.must_walk);
        if !group.has_applied_own_term() || !has_begun {
            return Some(&[]);
        }
        self.walks.get(&shard).map(Vec::as_slice)
    }

    /// The row of `key` has something to remove at this time of the shard.
    pub fn learn_due(&mut self, shard: ShardId, key: Bytes, due: u64, cx: &Context) {
        if let Some((expiries, _)) = self.expiries(shard, cx) {
            expiries.known.insert(key, due, expiries.known_max);
        }
    }

    /// The shards whose rows are being scanned.
    fn walking(&self) -> Vec<ShardId> {
        self.walks.keys().copied().filter(|shard| !self.paused.contains(shard)).collect()
    }

    /// Scans the next rows of `shard` for TTLs, and adds the locks in them to `locks`.
    fn walk(
        &mut self,
        shard: ShardId,
        view: &View,
        budget: &mut Budget,
        locks: &mut Vec<(Bytes, LockOwner)>,
        cx: &Context,
    ) -> Result<(), EngineError> {
        let mut from = self.walks.remove(&shard).expect("the shard is being scanned");
        let Some((expiries, machine)) = self.expiries(shard, cx) else { return Ok(()) };
        let end = &machine.shard().range.end;
        if !end.is_empty() && from >= *end {
            // The rest was split off.
            return Ok(());
        }
        let must_pause = budget.is_over() || expiries.is_jammed();
        let rest = KeyRange { start: from.clone(), end: end.clone() };
        let is_done = if must_pause { Ok(false) } else { expiries.look(view, &mut from, machine, budget, locks) };
        claim::report(|| {
            let (_, applied) = cx.replicas.group(shard).expect("it leads").applied_end();
            let as_of = AsOf { shard, epoch: machine.shard().epoch, applied };
            Claim::Walked { as_of, term: expiries.term, rest, is_done: matches!(is_done, Ok(true)) }
        });
        self.next.insert(shard);
        if !matches!(is_done, Ok(true)) {
            self.walks.insert(shard, from);
        }
        is_done.map(drop)
    }

    /// The walk of `shard` has met the damaged value of `key`, which may have a lock. It waits for the repair, unless
    /// the value `is_lost`.
    fn pause_walk(&mut self, shard: ShardId, key: &[u8], is_lost: bool) {
        self.walks.insert(shard, if is_lost { [key, &[0]].concat() } else { key.to_vec() });
        self.paused.insert(shard);
    }

    /// Makes the led shards among `dirty` look for expired keys, since their turn may confirm reads.
    fn mark_due(&mut self, dirty: &BTreeSet<ShardId>) {
        if !self.expiries.is_empty() {
            self.next.extend(dirty.iter().filter(|shard| self.expiries.contains_key(shard)));
        }
    }

    /// The next shard that looks for expired keys in this turn.
    fn next_due(&mut self) -> Option<ShardId> {
        self.next.pop_first()
    }

    /// Starts the clocks that were opened before the first input. Gives the shards that may have keys to remove.
    fn tick(&mut self, now: Instant) -> Vec<ShardId> {
        self.clocks.values_mut().for_each(|clock| clock.start(now));
        self.paused.clear();
        self.expiries.keys().copied().collect()
    }

    /// The node shuts down. Its leaders have to write their time, since all other replicas may stop as well.
    pub fn demand_times(&mut self) {
        self.expiries.values_mut().for_each(|expiries| expiries.must_write_time = true);
    }

    /// Takes out the keys to remove next. `has_newcomer` says whether a replica has joined or returned, and is `None`
    /// while the shard may not propose.
    fn plan(&mut self, shard: ShardId, has_newcomer: Option<bool>, cx: &Context) -> Option<Plan> {
        let is_walking = self.walks.contains_key(&shard);
        let entry_bytes = entry_bytes(cx.config);
        // This call forgets the expiries of a replica that leads no more.
        let ((expiries, machine), has_newcomer) = self.expiries(shard, cx).zip(has_newcomer)?;
        expiries.must_write_time |= has_newcomer;
        let has_overdue = expiries.has_overdue();
        let removal = expiries.next_removal(machine.time(), entry_bytes);
        // The walk would find the known keys again, so it waits until those that have expired are on their way.
        let has_expired = expiries.known.first_due().is_some_and(|due| due < expiries.time);
        if !is_walking && !has_expired && expiries.known.lacks_some_at(expiries.time) {
            expiries.known.begin_anew();
            let start = machine.shard().range.start.clone();
            self.walks.insert(shard, start);
        }
        Some(Plan { removal, has_overdue })
    }

    /// The removal of `keys` was proposed under `token`, or refused.
    fn proposed(&mut self, shard: ShardId, token: Option<u64>, keys: Vec<(Bytes, u64)>) {
        let Some(expiries) = self.expiries.get_mut(&shard) else { return };
        let Some(token) = token else { return expiries.take_back(keys) };
        expiries.must_write_time = false;
        let before = expiries.removing.insert(token, keys);
        assert!(before.is_none(), "{shard}: two removals have one token");
    }

    /// The result of a removal.
    pub fn outcome(&mut self, shard: ShardId, token: u64, outcome: &Outcome<Reply>, cx: &Context) {
        let Some((expiries, _)) = self.expiries(shard, cx) else { return };
        let keys = expiries.removing.remove(&token).unwrap_or_default();
        let Outcome::Applied(Reply::Expired(left)) = outcome else {
            expiries.take_back(keys);
            return;
        };
        left.iter().for_each(|(key, due)| expiries.known.insert(key.clone(), *due, expiries.known_max));
        self.next.insert(shard);
    }
}

impl Feature for Ttls {
    #[inline]
    fn has_work(&self, when: &Conditions) -> bool {
        let may_walk = |shard: &ShardId| self.expiries.get(shard).is_some_and(|expiries| !expiries.is_jammed());
        let has_walk = self.walks.keys().any(|shard| may_walk(shard) && !self.paused.contains(shard));
        !self.next.is_empty() || has_walk && !when.readers.is_reading(Slice::Walks)
    }

    fn replica_gone(&mut self, shard: ShardId, _: &mut Context) {
        self.clocks.remove(&shard);
        self.expiries.remove(&shard);
        self.walks.remove(&shard);
    }

    fn check(&self, _: &Context) {
        for (shard, expiries) in &self.expiries {
            invariant!(self.has_clock(*shard), "{shard} has TTLs and no clock");
            expiries.known.check();
        }
    }
}
