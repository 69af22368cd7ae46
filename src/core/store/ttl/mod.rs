//! Expires keys with a TTL. A shard's leader proposes the removal of each key when it expires. A removal is a log entry
//! like any other write, so all replicas and readers agree on it. [`clock`] tracks the shard time, and [`offsets`]
//! advances it across downtime. [`followers`] passes the leader's time to follower reads, and [`requests`] keeps
//! requests from seeing an expired key that is not removed yet.
//!
//! Invariant: the leader knows the keys that expire next. After its election it incrementally scans the rows that have
//! a TTL, a lock or a write id, and it scans again once it has removed the keys that it knew (workload `ttls`). The
//! engine finds these rows without reading the others (test `an_election_reads_only_the_rows_with_locks_and_ttls`).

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

/// The maximum bytes of rows that the TTL scan examines in one turn.
const SLICE_BYTES: Threshold<u64> = threshold!("expiry-slice-bytes", 256 << 10);
/// The maximum bytes of keys in one `Expire` entry, plus one key.
const ENTRY_BYTES: Threshold<usize> = threshold!("expiry-entry-bytes", 16 << 10);
/// The minimum capacity of each shard's expiry queue, in keys, regardless of the number of shards.
const KNOWN_MIN: usize = 1024;
/// The maximum capacity of a shard's expiry queue, in keys. In production only the memory budget limits it.
const KNOWN_MAX: Threshold<usize> = threshold!("known-expiries", usize::MAX);
/// The interval in milliseconds after which the leader logs the shard time, if no other entry has. This bounds the time
/// that a shard loses if all its replicas restart and the wall clocks cannot measure the downtime.
const TIME_MAX: Threshold<u64> = threshold!("shard-time-millis", 60_000);
/// The number of keys with a removal in flight at which a shard stops proposing further batches, so that mass expiry
/// does not fill its turns.
const REMOVING_MAX: Threshold<usize> = threshold!("expiring-keys", 128);

/// Returns the maximum bytes of keys in one `Expire` entry under this configuration. An entry may exceed it by one key.
fn entry_bytes(config: &StoreConfig) -> usize {
    ENTRY_BYTES.get().min(config.group.max_entry_bytes as usize / 2)
}

/// A leader's state for expiring the keys of one shard.
struct Expiries {
    /// The raft term in which this state is valid.
    term: u64,
    /// When this store first noticed that it leads in `term`.
    since: Instant,
    /// Whether the shard may have been unable to accept writes since the last timestamp in its log. True at the start
    /// of each term.
    has_had_outage: bool,
    /// The number of pending `SetClock` proposals.
    logging_clock: usize,
    /// The shard time at the last call of [`Ttls::expiries`].
    time: u64,
    known: Known,
    /// The capacity of `known`, in keys.
    known_max: usize,
    /// Whether the TTL scan still has to start. It waits until all entries of earlier leaders are applied.
    must_walk: bool,
    /// Whether the leader must log a timestamp, because a replica's clock may have missed some time.
    must_write_time: bool,
    /// The keys of each removal in flight, by proposal token, with their expiries in ascending order.
    removing: BTreeMap<u64, Vec<(Bytes, u64)>>,
}

impl Expiries {
    fn new(group: &Group<KvMachine>, machine: &KvMachine, now: Instant) -> Expiries {
        // No scan is needed if the shard time is zero after all earlier entries are applied: no key has ever had a TTL.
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

    /// Returns whether the TTL scan must wait for removals, because the expiry queue is full of expired keys.
    fn is_jammed(&self) -> bool {
        self.known.is_jammed(self.time, self.known_max)
    }

    fn is_overdue(&self, due: u64) -> bool {
        due < self.time.saturating_sub(OVERDUE_MILLIS)
    }

    /// Returns whether a key is expired for longer than the grace period, so that reads must wait for its removal.
    fn has_overdue(&self) -> bool {
        self.has_due_before(self.time.saturating_sub(OVERDUE_MILLIS))
    }

    /// Returns whether a known key that is not removed yet expired before `time`.
    fn has_due_before(&self, time: u64) -> bool {
        let removing = self.removing.values().filter_map(|keys| Some(keys.first()?.1));
        removing.chain(self.known.first_due()).any(|due| due < time)
    }

    /// Returns the keys for the next `Expire` proposal, or `None` if none is due. An empty list means that the proposal
    /// only logs the time. Keys are batched while a proposal is in flight, unless they become overdue and would block
    /// reads. `written` is the last timestamp in the log.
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

    /// Requeues keys whose removal failed. They are retried in the next turn or tick.
    fn take_back(&mut self, keys: Vec<(Bytes, u64)>) {
        self.must_write_time = true;
        for (key, due) in keys {
            probe!(Ttls, "a removal of expired keys fails and is tried again");
            self.known.return_key(key, due, self.known_max);
        }
    }

    /// Scans the shard's rows with a TTL, a lock or a write id, as far as the budget allows, and collects their
    /// expiries and locks. Advances `from` to the next row, and returns whether the scan is complete.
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
            // Charge the full size if the value had to be read. Otherwise one step could need more than one prefetch
            // loads.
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

/// What a leader must do next about the expired keys of a shard.
struct Plan {
    /// The keys to propose for removal, if a proposal is due. Empty if the proposal only logs the time.
    removal: Option<Vec<(Bytes, u64)>>,
    /// Whether reads have to wait for the removals proposed so far.
    has_overdue: bool,
}

/// The clocks and expiry state of this store's shards in which a key has ever had a TTL.
#[derive(Default)]
pub(super) struct Ttls {
    clocks: BTreeMap<ShardId, Clock>,
    /// The expiry state of each shard that this store leads.
    expiries: BTreeMap<ShardId, Expiries>,
    /// The next key of each TTL scan in progress.
    walks: BTreeMap<ShardId, Vec<u8>>,
    /// The shards whose TTL scan hit a corrupt value, and is paused until the next tick.
    paused: BTreeSet<ShardId>,
    /// The shards to check for more expired keys in the next turn, for example after a removal was applied.
    next: BTreeSet<ShardId>,
    pub wall_clocks: WallClocks,
    last_stall: Option<Stall>,
}

impl Ttls {
    /// Returns whether `shard` has a clock, which is the case once any of its keys has had a TTL.
    pub fn has_clock(&self, shard: ShardId) -> bool {
        self.clocks.contains_key(&shard)
    }

    /// Returns the expiry state of `shard` with its time updated, or `None` if this store does not lead it. The state
    /// is rebuilt in each term.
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

    /// Starts a new leader's TTL scan once it has applied all earlier entries. Called after each turn of `shard`.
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

    /// Starts a TTL scan of the rows from `start` on, which a merge has added. A scan in progress reaches them anyway.
    pub fn walk_from(&mut self, shard: ShardId, start: &[u8], cx: &Context) {
        if self.has_clock(shard) && self.expiries(shard, cx).is_some_and(|(expiries, _)| !expiries.must_walk) {
            self.walks.entry(shard).or_insert_with(|| start.to_vec());
        }
    }

    /// Returns the first key that the leader's TTL scan has not covered, or `None` if the scan is complete. The leader
    /// may not know the locks from that key on.
    pub fn first_key_not_walked(&self, shard: ShardId, replicas: &Replicas) -> Option<&[u8]> {
        let group = replicas.group(shard)?;
        let expiries = self.expiries.get(&shard).filter(|own| own.term == group.leadership().1);
        let has_begun = applied_time(shard, replicas).is_none() || expiries.is_some_and(|expiries| !expiries.must_walk);
        if !group.has_applied_own_term() || !has_begun {
            return Some(&[]);
        }
        self.walks.get(&shard).map(Vec::as_slice)
    }

    /// Records that the value or the write ids of `key` expire at shard time `due`.
    pub fn learn_due(&mut self, shard: ShardId, key: Bytes, due: u64, cx: &Context) {
        if let Some((expiries, _)) = self.expiries(shard, cx) {
            expiries.known.insert(key, due, expiries.known_max);
        }
    }

    /// Returns the shards with a TTL scan in progress that is not paused.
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

    /// Pauses the TTL scan of `shard` until the next tick, because the value of `key` is corrupt. The row may have a
    /// lock, so the scan retries it until it is repaired, and skips it only if the value `is_lost`.
    fn pause_walk(&mut self, shard: ShardId, key: &[u8], is_lost: bool) {
        self.walks.insert(shard, if is_lost { [key, &[0]].concat() } else { key.to_vec() });
        self.paused.insert(shard);
    }

    /// Schedules an expiry check for the shards in `dirty` that this store leads, since their turn may confirm reads.
    fn mark_due(&mut self, dirty: &BTreeSet<ShardId>) {
        if !self.expiries.is_empty() {
            self.next.extend(dirty.iter().filter(|shard| self.expiries.contains_key(shard)));
        }
    }

    /// Dequeues the next shard to check for expired keys in this turn.
    fn next_due(&mut self) -> Option<ShardId> {
        self.next.pop_first()
    }

    /// Starts the clocks that were created before the store's first input, and resumes paused scans. Returns the shards
    /// that may have keys to remove.
    fn tick(&mut self, now: Instant) -> Vec<ShardId> {
        self.clocks.values_mut().for_each(|clock| clock.start(now));
        self.paused.clear();
        self.expiries.keys().copied().collect()
    }

    /// Makes all leaders log their shard time before the node shuts down, since all other replicas may stop as well.
    pub fn demand_times(&mut self) {
        self.expiries.values_mut().for_each(|expiries| expiries.must_write_time = true);
    }

    /// Decides which keys of `shard` to remove next, and dequeues them. `has_newcomer` says whether a replica has
    /// joined or returned, and is `None` while the shard may not propose.
    fn plan(&mut self, shard: ShardId, has_newcomer: Option<bool>, cx: &Context) -> Option<Plan> {
        let is_walking = self.walks.contains_key(&shard);
        let entry_bytes = entry_bytes(cx.config);
        // Call `expiries` even if the shard may not propose, since it drops the state of a replica that no longer
        // leads.
        let ((expiries, machine), has_newcomer) = self.expiries(shard, cx).zip(has_newcomer)?;
        expiries.must_write_time |= has_newcomer;
        let has_overdue = expiries.has_overdue();
        let removal = expiries.next_removal(machine.time(), entry_bytes);
        // A new scan would find the queued keys again, so start it only after the removal of all expired ones is
        // proposed.
        let has_expired = expiries.known.first_due().is_some_and(|due| due < expiries.time);
        if !is_walking && !has_expired && expiries.known.lacks_some_at(expiries.time) {
            expiries.known.begin_anew();
            let start = machine.shard().range.start.clone();
            self.walks.insert(shard, start);
        }
        Some(Plan { removal, has_overdue })
    }

    /// Records that the removal of `keys` was proposed with `token`. If `token` is `None`, the proposal was rejected
    /// and the keys are requeued.
    fn proposed(&mut self, shard: ShardId, token: Option<u64>, keys: Vec<(Bytes, u64)>) {
        let Some(expiries) = self.expiries.get_mut(&shard) else { return };
        let Some(token) = token else { return expiries.take_back(keys) };
        expiries.must_write_time = false;
        let before = expiries.removing.insert(token, keys);
        assert!(before.is_none(), "{shard}: two removals have one token");
    }

    /// Handles the outcome of an `Expire` proposal, and requeues the keys that were not removed.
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
