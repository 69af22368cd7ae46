//! The time of a shard, as each of its replicas counts it. An entry that begins or ends a TTL has the time of the
//! leader that proposed it. A replica counts on from the arrival of the last such entry, with its own monotonic clock,
//! also through stalls of its process. So a new leader, and the new shard of a split, lose only the time that this entry
//! took to arrive.
//!
//! A replica cannot count the time before it started or got a snapshot: its clock has a *gap* until a leader sends it a
//! newer time. If it is elected first, it closes the gap by the voters' wall clocks before it serves, see
//! [`super::offsets`].
//!
//! Invariant: no clock counts more time than has passed since the proposal of any entry that its replica has applied.
//! A leader may lag behind a follower, so each entry with a time sets the follower's clock, also backwards. For the
//! same reason a leader proposes no time before it has applied all entries of earlier leaders (check K).

use std::time::Duration;

use super::Ttls;
use crate::{
    planted,
    raft::{Group, Timed},
    store::{feature::Context, lifecycle::replica::Replicas},
    types::{Instant, ShardId},
};

/// After a stall of this process, messages that were queued during the stall may arrive for this long.
const BACKLOG_TIME: Duration = Duration::from_secs(1);

/// The time of a shard was `time` milliseconds at `since`.
#[derive(Clone, Copy)]
pub(super) struct Clock {
    /// Zero until the store has had an input, since it does not know the time of its node before.
    pub since: Instant,
    pub time: u64,
    /// Whether the clock may have missed a long time.
    pub has_gap: bool,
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

/// A stall of this process. The store's own time leaves it out, so that peers do not seem silent.
#[derive(Clone, Copy)]
pub(super) struct Stall {
    ended: Instant,
    length: Duration,
}

impl Ttls {
    /// The replica of `shard` was opened. After a split it has a clock already.
    pub fn open_clock(&mut self, shard: ShardId, replicas: &Replicas, now: Instant) {
        if let Some(time) = applied_time(shard, replicas) {
            self.clocks.entry(shard).or_insert(Clock { since: now, time, has_gap: true });
        }
    }

    /// The replica of `shard` has applied an entry with a time, or a snapshot.
    pub fn set_clock(&mut self, shard: ShardId, entry: Timed, replicas: &Replicas, now: Instant) {
        let Some((group, time)) = replicas.group(shard).zip(applied_time(shard, replicas)) else { return };
        if group.leads() && group.leadership().1 == entry.term {
            return;
        }
        // An entry without an arrival comes from the replica's own log, or from a later leader, and may be old.
        let arrival = group.arrival_of(entry.index, entry.term).filter(|_| !entry.is_snapshot);
        let is_fresh = |at: Instant| self.last_stall.is_none_or(|stall| at >= stall.ended + BACKLOG_TIME);
        let has_gap = !arrival.is_some_and(is_fresh);
        self.clocks.insert(shard, Clock { since: arrival.unwrap_or(now), time, has_gap });
    }

    /// This process has stalled until `now`, for `length` more than the store's time shows.
    pub fn count_stall(&mut self, length: Duration, now: Instant) {
        planted!(IgnoreStalls, return);
        self.last_stall = Some(Stall { ended: now, length });
        for clock in self.clocks.values_mut() {
            clock.time += length.as_millis() as u64;
        }
        for expiries in self.expiries.values_mut() {
            expiries.has_had_outage = true;
            // Followers may have stalled too, between the arrival of an entry and its commit.
            expiries.must_write_time = true;
        }
    }

    /// The true time from `since` until `now`, which includes the last stall if that lies in between.
    #[inline]
    pub fn elapsed(&self, since: Instant, now: Instant) -> Duration {
        let stall = self.last_stall.filter(|stall| since < stall.ended);
        now.since(since) + stall.map_or(Duration::ZERO, |stall| stall.length)
    }

    /// `right` is split off `left`, and goes on with its time.
    pub fn split_clock(&mut self, left: ShardId, right: ShardId) {
        let clocks = &mut self.clocks;
        clocks.extend(clocks.get(&left).copied().map(|clock| (right, clock)));
    }

    /// Whether this store leads `shard`, and may propose or report its time. Until then the entries of earlier leaders
    /// may still set the clock back, or the wall clocks may advance it.
    pub fn knows_time(&self, shard: ShardId, replicas: &Replicas) -> bool {
        replicas.group(shard).is_some_and(Group::has_applied_own_term) && !self.has_gap(shard)
    }

    pub(super) fn has_gap(&self, shard: ShardId) -> bool {
        self.clocks.get(&shard).is_some_and(|clock| clock.has_gap)
    }

    /// The time for a proposal in `shard`. It is not zero, which stands for a shard without TTLs.
    pub(super) fn shard_time(&mut self, shard: ShardId, cx: &Context) -> u64 {
        self.expiries(shard, cx).map_or(1, |(expiries, _)| expiries.time)
    }
}

/// The latest time that the replica of `shard` has applied, if a key ever had a TTL.
pub(super) fn applied_time(shard: ShardId, replicas: &Replicas) -> Option<u64> {
    replicas.group(shard).and_then(Group::machine).map(|machine| machine.time()).filter(|time| *time > 0)
}
