//! Keys with a limited lifetime. The leader of a shard proposes to remove each key when its lifetime is over. A removal
//! is an entry of the log like any write, so all replicas and readers agree on it.
//!
//! The time of a shard stands in its log. A new leader goes on counting from the last time that was applied, with its
//! own steady clock. While a shard has no leader, its time stands still. So a key may stay longer than asked for, but
//! is never removed too early.
//!
//! Invariant: the leader knows the next keys that expire. After its election it walks over all rows, in slices, and
//! again when it has removed the keys that it knew.

mod known;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;

use self::known::Known;
use super::{Store, budget::Budget};
use crate::{
    engine::{EngineError, Table, View},
    planted::{Bug, planted},
    probe::probe,
    raft::{Group, Outcome},
    shard::{Command, KvMachine, Reply, Row},
    types::{Instant, ShardId},
};

/// Bytes of rows that one turn looks at.
const SLICE_BYTES: u64 = 256 << 10;
/// Bytes of keys that one entry removes, and one key more.
const ENTRY_BYTES: usize = 16 << 10;
/// Memory of a known key, about.
const KNOWN_BYTES: usize = 256;
/// Keys that are known of each shard at least, however many shards there are.
const KNOWN_MIN: usize = 1024;
/// The leader writes the time down after so many milliseconds without another entry that has one. Otherwise each
/// election would begin the lifetimes anew.
const TIME_MAX: u64 = 60_000;

/// The time of a shard, and the keys that expire next, as its leader knows them.
struct Clock {
    /// The term of the leader.
    term: u64,
    /// The time of the shard was `time` at `since`.
    since: Instant,
    time: u64,
    /// The last time that [`Self::at`] gave.
    last: u64,
    known: Known,
    /// How many keys may be known.
    known_max: usize,
    /// Whether the walk over the rows has to begin. It waits until all entries of earlier leaders are applied.
    must_walk: bool,
    /// The keys of the proposal under way.
    removing: Option<Vec<(Bytes, u64)>>,
}

fn millis(duration: Duration) -> u64 {
    duration.as_millis() as u64
}

impl Clock {
    fn new(group: &Group<KvMachine>, time: u64, now: Instant) -> Clock {
        let (_, term) = group.leadership();
        // At time zero no key had a lifetime, if the entries of all earlier leaders are applied.
        let must_walk = time > 0 || !group.has_applied_own_term();
        let time = if planted(Bug::OwnTime) { millis(now.since(Instant::default())) } else { time };
        probe!(time > 0, "a new leader goes on with the time of its shard");
        let (known, known_max) = (Known::default(), KNOWN_MIN);
        Clock { term, since: now, time, last: time, known, known_max, must_walk, removing: None }
    }

    /// The time of the shard at `now`. An entry of an earlier leader may have been applied with a later one.
    fn at(&mut self, now: Instant, applied: u64) -> u64 {
        let counted = self.time + millis(now.since(self.since));
        if applied > counted {
            (self.since, self.time) = (now, applied);
        }
        self.last = applied.max(counted);
        self.last
    }

    /// Whether the walk has to wait until expired keys are removed.
    fn is_jammed(&self) -> bool {
        self.known.is_jammed(self.last, self.known_max)
    }

    /// Looks at the rows between two keys, as many as the budget allows. Gives the key of the next one.
    fn look(
        &mut self,
        view: &View,
        from: &[u8],
        end: &[u8],
        budget: &mut Budget,
    ) -> Result<Option<Vec<u8>>, EngineError> {
        for row in view.scan(Table::Data, from, end)? {
            let (key, row) = row?;
            if budget.is_over() || self.is_jammed() {
                return Ok(Some(key));
            }
            budget.take(key.len() + row.len());
            if let Some(due) = Row::decode(&row)?.due() {
                probe!("a leader finds a key with a lifetime on its walk");
                self.known.insert(key.into(), due, self.known_max);
            }
        }
        Ok(None)
    }
}

/// The clocks of all shards with such keys that this store leads.
#[derive(Default)]
pub(super) struct Lifetimes {
    clocks: BTreeMap<ShardId, Clock>,
    /// The next key of each walk under way.
    walks: BTreeMap<ShardId, Vec<u8>>,
    /// By token of a proposal: its shard.
    tokens: BTreeMap<u64, ShardId>,
    /// Shards whose last proposal is done, and that may have more expired keys.
    next: BTreeSet<ShardId>,
}

impl Lifetimes {
    /// The number of proposals under way.
    pub fn len(&self) -> usize {
        self.tokens.len()
    }

    /// Whether there are rows to look at, or keys to remove.
    pub fn has_work(&self) -> bool {
        let may_walk = |shard: &ShardId| self.clocks.get(shard).is_some_and(|clock| !clock.is_jammed());
        !self.next.is_empty() || self.walks.keys().any(may_walk)
    }

    /// The replica of `shard` is gone.
    pub fn forget(&mut self, shard: ShardId) {
        self.clocks.remove(&shard);
        self.walks.remove(&shard);
        self.tokens.retain(|_, of| *of != shard);
    }
}

impl Store {
    /// Whether a key of `shard` ever had a lifetime.
    pub(super) fn has_lifetimes(&self, shard: ShardId) -> bool {
        self.replicas.group(shard).and_then(Group::machine).is_some_and(|machine| machine.time() > 0)
    }

    /// The time of a shard that this store leads. It is not zero, which stands for a shard without lifetimes.
    pub(super) fn shard_time(&mut self, shard: ShardId) -> u64 {
        let now = self.now;
        self.clock(shard).map_or(0, |(clock, machine)| clock.at(now, machine.time())).max(1)
    }

    /// The clock of a shard that this store leads. It begins anew in each term.
    fn clock(&mut self, shard: ShardId) -> Option<(&mut Clock, &KvMachine)> {
        let group = self.replicas.group(shard).filter(|group| group.leads());
        let Some((group, machine)) = group.and_then(|group| Some((group, group.machine()?))) else {
            self.lifetimes.clocks.remove(&shard);
            return None;
        };
        let keys = self.config.requests_bytes_max / KNOWN_BYTES / (self.lifetimes.clocks.len() + 1);
        let new = || Clock::new(group, machine.time(), self.now);
        let clock = self.lifetimes.clocks.entry(shard).or_insert_with(new);
        if clock.term != group.leadership().1 {
            *clock = new();
        }
        clock.known_max = keys.max(KNOWN_MIN);
        Some((clock, machine))
    }

    /// After a turn of `shard`: a new leader begins its walk.
    pub(super) fn look_for_lifetimes(&mut self, shard: ShardId) {
        let has_all = self.replicas.group(shard).is_some_and(Group::has_applied_own_term);
        let has_all = has_all || planted(Bug::WalkTooSoon);
        if has_all
            && self.has_lifetimes(shard)
            && let Some((clock, machine)) = self.clock(shard)
            && std::mem::take(&mut clock.must_walk)
        {
            let start = machine.shard().range.start.clone();
            self.lifetimes.walks.insert(shard, start);
        }
    }

    /// The row of `key` has something to remove at this time of the shard.
    pub(super) fn learn_due(&mut self, shard: ShardId, key: Bytes, due: u64) {
        if let Some((clock, _)) = self.clock(shard) {
            clock.known.insert(key, due, clock.known_max);
        }
    }

    /// Removes more expired keys, and goes on with the walks.
    pub(super) fn work_on_lifetimes(&mut self, view: &View) -> Result<(), EngineError> {
        std::mem::take(&mut self.lifetimes.next).into_iter().for_each(|shard| self.remove_expired_of(shard));
        let mut budget = Budget::of_bytes(SLICE_BYTES);
        for (shard, from) in std::mem::take(&mut self.lifetimes.walks) {
            let Some((clock, machine)) = self.clock(shard) else { continue };
            let end = &machine.shard().range.end;
            let is_over = !end.is_empty() && from >= *end;
            if is_over {
                // The rest was split off.
                continue;
            }
            let next = if budget.is_over() { Ok(Some(from)) } else { clock.look(view, &from, end, &mut budget) };
            match next {
                Err(EngineError::Damaged(why)) => self.quarantine(shard, why),
                next => drop(next?.map(|next| self.lifetimes.walks.insert(shard, next))),
            }
        }
        Ok(())
    }

    /// Removes the keys whose lifetime is over.
    pub(super) fn remove_expired(&mut self) {
        for shard in self.lifetimes.clocks.keys().copied().collect::<Vec<_>>() {
            self.remove_expired_of(shard);
        }
    }

    fn remove_expired_of(&mut self, shard: ShardId) {
        let (now, is_walking) = (self.now, self.lifetimes.walks.contains_key(&shard));
        let entry_bytes = ENTRY_BYTES.min(self.config.group.max_entry_bytes as usize / 2);
        if self.has_no_space_for_entries() {
            return;
        }
        let Some((clock, machine)) = self.clock(shard).filter(|(clock, _)| clock.removing.is_none()) else { return };
        let (time, written) = (clock.at(now, machine.time()), machine.time());
        let expired = clock.known.take_expired(time, entry_bytes);
        let must_walk = !is_walking && clock.known.lacks_some_at(time);
        if must_walk {
            clock.known.begin_anew();
        }
        let (epoch_version, start) =
            (machine.shard().epoch.version, must_walk.then(|| machine.shard().range.start.clone()));
        let must_write_time = time > written + TIME_MAX && clock.known.has_some();
        let keys: Vec<_> = expired.iter().map(|(key, _)| key.clone()).collect();
        let has_command = !keys.is_empty() || must_write_time;
        clock.removing = has_command.then_some(expired);
        self.lifetimes.walks.extend(start.map(|start| (shard, start)));
        if has_command {
            self.propose_expiry(shard, &Command::Expire { epoch_version, time, keys });
        }
    }

    fn propose_expiry(&mut self, shard: ShardId, command: &Command) {
        match self.propose(shard, command) {
            Some(token) => drop(self.lifetimes.tokens.insert(token, shard)),
            None => self.end_removal(shard, false),
        }
    }

    /// The result of a proposal. False if it was not one of these.
    pub(super) fn expiry_outcome(&mut self, token: u64, outcome: &Outcome<Reply>) -> bool {
        let Some(shard) = self.lifetimes.tokens.remove(&token) else { return false };
        let left = if let Outcome::Applied(Reply::Expired(left)) = outcome { Some(left) } else { None };
        self.end_removal(shard, left.is_some());
        if let Some(left) = left {
            left.iter().for_each(|(key, due)| self.learn_due(shard, key.clone(), *due));
            self.lifetimes.next.insert(shard);
        }
        true
    }

    /// The proposal under way has ended. Keys that were not removed are tried again at the next tick.
    fn end_removal(&mut self, shard: ShardId, is_done: bool) {
        let Some(clock) = self.lifetimes.clocks.get_mut(&shard) else { return };
        for (key, expiry) in clock.removing.take().unwrap_or_default().into_iter().filter(|_| !is_done) {
            probe!("a removal of expired keys fails and is tried again");
            clock.known.return_key(key, expiry, clock.known_max);
        }
    }
}
