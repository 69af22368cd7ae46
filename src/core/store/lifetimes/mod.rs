//! Keys with a limited lifetime. The leader of a shard proposes to remove each key when its lifetime is over. A removal
//! is an entry of the log like any write, so all replicas and readers agree on it. [`clock`] counts the time of a
//! shard, [`followers`] brings the leader's time to a follower's reads, and [`requests`] keeps requests from finding a
//! key that is not removed yet.
//!
//! Invariant: the leader knows the next keys that expire. After its election it walks over all rows, in slices, and
//! again when it has removed the keys that it knew.

mod clock;
mod followers;
mod known;
mod requests;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use self::{
    clock::Clock,
    known::{KNOWN_BYTES, Known},
};
use super::{Store, budget::Budget, feature::context};
use crate::{
    engine::{EngineError, View},
    planted::{Bug, planted},
    probe::probe,
    raft::{Group, Outcome},
    shard::{Command, Head, KvMachine, Reply},
    types::{Instant, ShardId},
    wire::Holder,
};

/// Bytes of rows that one turn looks at.
const SLICE_BYTES: u64 = 256 << 10;
/// Bytes of keys that one entry removes, and one key more.
const ENTRY_BYTES: usize = 16 << 10;
/// Keys that are known of each shard at least, however many shards there are.
const KNOWN_MIN: usize = 1024;
/// The leader writes the time down after so many milliseconds without another entry that has one. A shard loses that
/// much at most if all its replicas restart.
const TIME_MAX: u64 = 60_000;
/// Reads wait for the removal of a key that expired more than so many milliseconds ago. Without this margin each read
/// of a shard in which keys expire all the time would wait for a commit.
const OVERDUE_MILLIS: u64 = 10;
/// A shard proposes no further batch while so many keys are being removed, so that many expiries do not fill its turns.
const REMOVING_MAX: usize = 128;

/// The keys of a shard that expire next, as its leader knows them.
struct Expiries {
    /// The term of the leader.
    term: u64,
    /// The time of the shard at the last call of [`Store::expiries`].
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
    fn new(group: &Group<KvMachine>, machine: &KvMachine) -> Expiries {
        // At time zero no key had a lifetime, if the entries of all earlier leaders are applied.
        let must_walk = machine.time() > 0 || !group.has_applied_own_term();
        probe!(machine.time() > 0, "a new leader goes on with the time of its shard");
        Expiries {
            term: group.leadership().1,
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
        let removing = self.removing.values().filter_map(|keys| Some(keys.first()?.1));
        removing.chain(self.known.first_due()).any(|due| self.is_overdue(due))
    }

    /// The keys of the next proposal, if one is due; none where it only writes the time. Keys wait for the proposal
    /// under way, so that an entry has many, but not until reads would wait for them.
    fn next_removal(&mut self, written: u64, bytes_max: usize) -> Option<Vec<(Bytes, u64)>> {
        let is_urgent = self.known.first_due().is_some_and(|due| self.is_overdue(due));
        let may_add = is_urgent && self.removing.values().map(Vec::len).sum::<usize>() < REMOVING_MAX;
        if !self.removing.is_empty() && !may_add {
            return None;
        }
        let expired = self.known.take_expired(self.time, bytes_max);
        let must_write_time = self.must_write_time || self.time > written + TIME_MAX;
        (!expired.is_empty() || must_write_time && self.known.has_some()).then_some(expired)
    }

    /// These keys were not removed. They are tried again in the next turn or tick.
    fn take_back(&mut self, keys: Vec<(Bytes, u64)>) {
        self.must_write_time = true;
        for (key, due) in keys {
            probe!("a removal of expired keys fails and is tried again");
            self.known.return_key(key, due, self.known_max);
        }
    }

    /// Looks at the rows between two keys, as many as the budget allows, and collects their holds. Gives the key of the
    /// next one.
    fn look(
        &mut self,
        view: &View,
        from: &[u8],
        end: &[u8],
        budget: &mut Budget,
        holds: &mut Vec<(Bytes, Holder)>,
    ) -> Result<Option<Vec<u8>>, EngineError> {
        for row in Head::scan(view, from, end)? {
            let (key, Head { row, bytes, .. }) = row?;
            if budget.is_over() || self.is_jammed() {
                return Ok(Some(key));
            }
            budget.take(key.len() + bytes);
            if let Some(hold) = row.hold {
                probe!("a leader finds a hold on its walk");
                if planted(Bug::MissOldHolds) {
                    continue;
                }
                holds.push((key.into(), hold.holder));
            } else if let Some(due) = row.due() {
                probe!("a leader finds a key with a lifetime on its walk");
                self.known.insert(key.into(), due, self.known_max);
            }
        }
        Ok(None)
    }
}

/// The shards of this store in which a key ever had a lifetime.
#[derive(Default)]
pub(super) struct Lifetimes {
    clocks: BTreeMap<ShardId, Clock>,
    /// Of the shards that this store leads.
    expiries: BTreeMap<ShardId, Expiries>,
    /// The next key of each walk under way.
    walks: BTreeMap<ShardId, Vec<u8>>,
    /// By token of a proposal: its shard.
    tokens: BTreeMap<u64, ShardId>,
    /// Shards whose last proposal is done, and that may have more expired keys.
    next: BTreeSet<ShardId>,
}

impl Lifetimes {
    /// Whether a key of `shard` ever had a lifetime.
    pub fn has_clock(&self, shard: ShardId) -> bool {
        self.clocks.contains_key(&shard)
    }

    /// The number of proposals under way.
    pub fn len(&self) -> usize {
        self.tokens.len()
    }

    /// Whether there are rows to look at, or keys to remove.
    pub fn has_work(&self) -> bool {
        let may_walk = |shard: &ShardId| self.expiries.get(shard).is_some_and(|expiries| !expiries.is_jammed());
        !self.next.is_empty() || self.walks.keys().any(may_walk)
    }

    /// The replica of `shard` is gone.
    pub fn forget(&mut self, shard: ShardId) {
        self.clocks.remove(&shard);
        self.expiries.remove(&shard);
        self.walks.remove(&shard);
        self.tokens.retain(|_, of| *of != shard);
    }
}

impl Store {
    /// The expiries of a shard that this store leads, as of now. They are found anew in each term.
    fn expiries(&mut self, shard: ShardId) -> Option<(&mut Expiries, &KvMachine)> {
        let group = self.replicas.group(shard).filter(|group| group.leads());
        let Some((group, machine)) = group.and_then(|group| Some((group, group.machine()?))) else {
            self.lifetimes.expiries.remove(&shard);
            return None;
        };
        let keys = self.config.requests_bytes_max / KNOWN_BYTES / (self.lifetimes.expiries.len() + 1);
        let expiries = self.lifetimes.expiries.entry(shard).or_insert_with(|| Expiries::new(group, machine));
        if expiries.term != group.leadership().1 {
            *expiries = Expiries::new(group, machine);
        }
        let clock = self.lifetimes.clocks.entry(shard).or_insert(Clock { since: self.now, time: 1 });
        if planted(Bug::OwnTime) {
            *clock = Clock { since: Instant(1), time: 1 };
        }
        expiries.time = clock.at(self.now).max(machine.time());
        expiries.known_max = keys.max(KNOWN_MIN);
        Some((expiries, machine))
    }

    /// After a turn of `shard`: a new leader begins its walk.
    pub(super) fn look_for_lifetimes(&mut self, shard: ShardId) {
        if !self.lifetimes.clocks.contains_key(&shard) {
            return;
        }
        let has_all = self.replicas.group(shard).is_some_and(Group::has_applied_own_term);
        let has_all = if planted(Bug::WalkTooSoon) { true } else { has_all };
        if has_all
            && let Some((expiries, machine)) = self.expiries(shard)
            && std::mem::take(&mut expiries.must_walk)
        {
            let start = machine.shard().range.start.clone();
            self.lifetimes.walks.insert(shard, start);
        }
    }

    /// A merge has brought the rows from `start` on. A walk under way reaches them by itself.
    pub(super) fn walk_from(&mut self, shard: ShardId, start: &[u8]) {
        if self.lifetimes.has_clock(shard) && self.expiries(shard).is_some_and(|(expiries, _)| !expiries.must_walk) {
            self.lifetimes.walks.entry(shard).or_insert_with(|| start.to_vec());
        }
    }

    /// The leader of `shard` may not know the holds from this key on.
    pub(super) fn first_key_not_walked(&self, shard: ShardId) -> Option<&[u8]> {
        let group = self.replicas.group(shard)?;
        let expiries = self.lifetimes.expiries.get(&shard).filter(|own| own.term == group.leadership().1);
        let has_begun = self.applied_time(shard).is_none() || expiries.is_some_and(|expiries| !expiries.must_walk);
        if !group.has_applied_own_term() || !has_begun {
            return Some(&[]);
        }
        self.lifetimes.walks.get(&shard).map(Vec::as_slice)
    }

    /// The row of `key` has something to remove at this time of the shard.
    pub(super) fn learn_due(&mut self, shard: ShardId, key: Bytes, due: u64) {
        if let Some((expiries, _)) = self.expiries(shard) {
            expiries.known.insert(key, due, expiries.known_max);
        }
    }

    /// Goes on with the walks, and removes expired keys. Each shard with a turn does so, since it may confirm reads.
    pub(super) fn work_on_lifetimes(&mut self, view: &View) -> Result<(), EngineError> {
        let mut budget = Budget::of_bytes(SLICE_BYTES);
        for (shard, from) in std::mem::take(&mut self.lifetimes.walks) {
            let Some((expiries, machine)) = self.expiries(shard) else { continue };
            let end = &machine.shard().range.end;
            let is_over = !end.is_empty() && from >= *end;
            if is_over {
                // The rest was split off.
                continue;
            }
            let mut holds = Vec::new();
            let next = if budget.is_over() {
                Ok(Some(from))
            } else {
                expiries.look(view, &from, end, &mut budget, &mut holds)
            };
            holds.into_iter().for_each(|(key, holder)| self.holds.learn(shard, key, &holder, &mut context!(self)));
            match next {
                Err(EngineError::Damaged(why)) => self.quarantine(shard, why),
                next => drop(next?.map(|next| self.lifetimes.walks.insert(shard, next))),
            }
            self.lifetimes.next.insert(shard);
        }
        let Lifetimes { expiries, next, .. } = &mut self.lifetimes;
        if !expiries.is_empty() {
            next.extend(self.dirty.iter().filter(|shard| expiries.contains_key(shard)));
        }
        while let Some(shard) = self.lifetimes.next.pop_first() {
            self.remove_expired_of(shard);
        }
        Ok(())
    }

    /// Starts the clocks that were opened before the first input, and removes the keys whose lifetime is over.
    pub(super) fn tick_lifetimes(&mut self) {
        self.lifetimes.clocks.values_mut().for_each(|clock| clock.start(self.now));
        for shard in self.lifetimes.expiries.keys().copied().collect::<Vec<_>>() {
            self.remove_expired_of(shard);
        }
    }

    /// The node stops. Its leaders write their time down, since all other replicas may stop as well.
    pub(super) fn write_times(&mut self) {
        self.lifetimes.expiries.values_mut().for_each(|expiries| expiries.must_write_time = true);
        self.tick_lifetimes();
    }

    fn remove_expired_of(&mut self, shard: ShardId) {
        let is_walking = self.lifetimes.walks.contains_key(&shard);
        let entry_bytes = ENTRY_BYTES.min(self.config.group.max_entry_bytes as usize / 2);
        let may_propose = !self.has_no_space_for_entries() && !self.cuts.is_paused() && !self.is_merging(shard);
        let group = self.replicas.group_mut(shard).filter(|group| group.has_applied_own_term() && may_propose);
        let has_newcomer = group.map(Group::take_has_newcomer);
        // This call forgets the expiries of a replica that leads no more.
        let Some(((expiries, machine), has_newcomer)) = self.expiries(shard).zip(has_newcomer) else { return };
        expiries.must_write_time |= has_newcomer;
        let has_overdue = expiries.has_overdue();
        let removal = expiries.next_removal(machine.time(), entry_bytes);
        // The walk would find the known keys again, so it waits until those that have expired are on their way.
        let has_expired = expiries.known.first_due().is_some_and(|due| due < expiries.time);
        if !is_walking && !has_expired && expiries.known.lacks_some_at(expiries.time) {
            expiries.known.begin_anew();
            let start = machine.shard().range.start.clone();
            self.lifetimes.walks.insert(shard, start);
        }
        if let Some(keys) = removal {
            self.propose_removal(shard, keys);
        }
        if has_overdue {
            self.with_group(shard, Group::fence_reads);
        }
    }

    /// Proposes to remove those of these keys that have expired by now. False if the proposal is refused.
    fn propose_removal(&mut self, shard: ShardId, keys: Vec<(Bytes, u64)>) -> bool {
        let Some((expiries, machine)) = self.expiries(shard) else { return false };
        let (epoch_version, time) = (machine.shard().epoch.version, expiries.time);
        let command = Command::Expire { epoch_version, time, keys: keys.iter().map(|(key, _)| key.clone()).collect() };
        let token = self.propose(shard, &command);
        let Some(expiries) = self.lifetimes.expiries.get_mut(&shard) else { return false };
        let Some(token) = token else {
            expiries.take_back(keys);
            return false;
        };
        expiries.must_write_time = false;
        expiries.removing.insert(token, keys);
        self.lifetimes.tokens.insert(token, shard);
        true
    }

    /// The result of a proposal. False if it was not one of these.
    pub(super) fn expiry_outcome(&mut self, token: u64, outcome: &Outcome<Reply>) -> bool {
        let Some(shard) = self.lifetimes.tokens.remove(&token) else { return false };
        let Some((expiries, _)) = self.expiries(shard) else { return true };
        let keys = expiries.removing.remove(&token).unwrap_or_default();
        let Outcome::Applied(Reply::Expired(left)) = outcome else {
            expiries.take_back(keys);
            return true;
        };
        left.iter().for_each(|(key, due)| expiries.known.insert(key.clone(), *due, expiries.known_max));
        self.lifetimes.next.insert(shard);
        true
    }
}
