//! The time of a shard, as each of its replicas counts it. An entry that begins or ends a TTL has the time of the
//! leader that proposed it. A replica counts on from the arrival of the last such entry, with its own steady clock. So
//! a new leader, and the new shard of a split, lose only the time that this entry took to arrive.
//!
//! A replica cannot count the time before it started or got a snapshot. It goes on from the last time in the log, and
//! its leader writes a newer one for it.
//!
//! Invariant: no clock counts more time than has passed since the proposal of any entry that its replica has applied.
//! A leader may lag behind a follower, so each entry with a time sets the follower's clock, also backwards. For the
//! same reason a leader proposes no time before it has applied all entries of earlier leaders (check K).

use super::Ttls;
use crate::{
    raft::Group,
    store::{feature::Context, lifecycle::replica::Replicas},
    types::{Instant, ShardId},
};

/// The time of a shard was `time` milliseconds at `since`.
#[derive(Clone, Copy)]
pub(super) struct Clock {
    /// Zero until the store has had an input, since it does not know the time of its node before.
    pub since: Instant,
    pub time: u64,
}

impl Clock {
    /// Begins to count, unless it does.
    pub fn start(&mut self, now: Instant) {
        if self.since == Instant::default() {
            self.since = now;
        }
    }

    /// The time of the shard at `now`.
    pub fn at(&mut self, now: Instant) -> u64 {
        self.start(now);
        self.time + now.since(self.since).as_millis() as u64
    }
}

impl Ttls {
    /// The replica of `shard` was opened. After a split it has a clock already.
    pub fn open_clock(&mut self, shard: ShardId, replicas: &Replicas, now: Instant) {
        if let Some(time) = applied_time(shard, replicas) {
            self.clocks.entry(shard).or_insert(Clock { since: now, time });
        }
    }

    /// The replica of `shard` has applied an entry with a time, or a snapshot that ends with this entry.
    pub fn set_clock(&mut self, shard: ShardId, (index, term): (u64, u64), replicas: &Replicas, now: Instant) {
        let Some((group, time)) = replicas.group(shard).zip(applied_time(shard, replicas)) else { return };
        let is_own = group.leads() && group.leadership().1 == term;
        if !is_own {
            let since = group.arrival_of(index, term).unwrap_or(now);
            self.clocks.insert(shard, Clock { since, time });
        }
    }

    /// `right` is split off `left`, and goes on with its time.
    pub fn split_clock(&mut self, left: ShardId, right: ShardId) {
        let clocks = &mut self.clocks;
        clocks.extend(clocks.get(&left).copied().map(|clock| (right, clock)));
    }

    /// The time for a proposal in `shard`. It is not zero, which stands for a shard without TTLs.
    pub fn shard_time(&mut self, shard: ShardId, cx: &Context) -> u64 {
        self.expiries(shard, cx).map_or(1, |(expiries, _)| expiries.time)
    }
}

/// The latest time that the replica of `shard` has applied, if a key ever had a TTL.
pub(super) fn applied_time(shard: ShardId, replicas: &Replicas) -> Option<u64> {
    replicas.group(shard).and_then(Group::machine).map(|machine| machine.time()).filter(|time| *time > 0)
}
