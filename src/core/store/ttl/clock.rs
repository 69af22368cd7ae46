//! Tracks the shard time on each replica. An entry that sets or expires a TTL carries the time of the leader that
//! proposed it. From the arrival of the last such entry, a replica advances the time with its own monotonic clock,
//! including through stalls of its process. A new leader, or the new shard of a split, therefore loses only that
//! entry's delivery delay.
//!
//! A replica cannot measure the time before it started or received a raft snapshot, so its clock has a *gap* until a
//! leader sends it a newer time. If it is elected before that, it closes the gap using the voters' wall clocks before
//! it serves requests, see [`super::offsets`].
//!
//! Invariant: no clock counts more time than has passed since the proposal of any entry that its replica has applied. A
//! leader's clock may lag behind a follower's, so each timestamped entry resets the follower's clock, even backwards.
//! For the same reason, a leader proposes no timestamp until it has applied all entries of earlier leaders (check K).

use std::time::Duration;

use super::Ttls;
use crate::{
    planted,
    raft::{Group, TimestampedEntry},
    store::{context::Context, lifecycle::replica::Replicas},
    types::{Instant, ShardId},
};

/// How long after a process stall incoming messages may still be stale ones that were queued during the stall.
const STALL_BACKLOG_WINDOW: Duration = Duration::from_secs(1);

/// A replica's clock for its shard, which showed `time` milliseconds at the instant `since`.
#[derive(Clone, Copy)]
pub(super) struct ShardClock {
    /// The instant at which the clock showed `time`. Zero until the store's first input, since it does not know the
    /// node's time before that.
    pub since: Instant,
    pub time: u64,
    /// Whether the clock may have missed a long interval, such as downtime before a restart.
    pub has_gap: bool,
}

impl ShardClock {
    /// Starts the clock at `now`, unless it is already running.
    pub fn start(&mut self, now: Instant) {
        if self.since == Instant::default() {
            self.since = now;
        }
    }

    /// Returns the shard time at `now`, in milliseconds.
    pub fn at(&mut self, now: Instant) -> u64 {
        self.start(now);
        self.time + now.since(self.since).as_millis() as u64
    }
}

/// A stall of this process. The store's own time excludes stalls, so that peers do not appear to have timed out.
#[derive(Clone, Copy)]
pub(super) struct Stall {
    ended: Instant,
    length: Duration,
}

impl Ttls {
    /// Creates the clock for a newly opened replica of `shard`. A replica that a split created keeps the clock that it
    /// inherited.
    pub fn open_clock(&mut self, shard: ShardId, replicas: &Replicas, now: Instant) {
        if let Some(time) = applied_time(shard, replicas) {
            self.clocks.entry(shard).or_insert(ShardClock { since: now, time, has_gap: true });
        }
    }

    /// Resets the clock of `shard` after its replica has applied a timestamped entry or a raft snapshot.
    pub fn set_clock(&mut self, shard: ShardId, entry: TimestampedEntry, replicas: &Replicas, now: Instant) {
        let Some((group, time)) = replicas.group(shard).zip(applied_time(shard, replicas)) else { return };
        if group.is_leader() && group.leadership().1 == entry.term {
            return;
        }
        // An entry without an arrival time comes from the replica's own log, or from a later leader, so its timestamp
        // may be old.
        let arrival = group.arrival_time(entry.index, entry.term).filter(|_| !entry.is_snapshot);
        let is_fresh = |at: Instant| self.last_stall.is_none_or(|stall| at >= stall.ended + STALL_BACKLOG_WINDOW);
        let has_gap = !arrival.is_some_and(is_fresh);
        self.clocks.insert(shard, ShardClock { since: arrival.unwrap_or(now), time, has_gap });
    }

    /// Advances all shard clocks by a process stall of `length` that ended at `now`, and that the store's time does not
    /// include.
    pub fn record_stall(&mut self, length: Duration, now: Instant) {
        planted!(IgnoreStalls, return);
        self.last_stall = Some(Stall { ended: now, length });
        for clock in self.clocks.values_mut() {
            clock.time += length.as_millis() as u64;
        }
        for expiries in self.expiries.values_mut() {
            expiries.has_had_outage = true;
            // Log a fresh timestamp: followers may have stalled too, between the arrival of an entry and its commit.
            expiries.must_log_time = true;
        }
    }

    /// Returns the real time between `since` and `now`, including the last process stall if it falls in between.
    #[inline]
    pub fn elapsed(&self, since: Instant, now: Instant) -> Duration {
        let stall = self.last_stall.filter(|stall| since < stall.ended);
        now.since(since) + stall.map_or(Duration::ZERO, |stall| stall.length)
    }

    /// Copies the clock of `left` to the new shard `right` after a split.
    pub fn split_clock(&mut self, left: ShardId, right: ShardId) {
        let clocks = &mut self.clocks;
        clocks.extend(clocks.get(&left).copied().map(|clock| (right, clock)));
    }

    /// Returns whether this store leads `shard` and may propose or report its time. Until then, entries of earlier
    /// leaders may still set the clock back, or the wall clocks may advance it.
    pub fn knows_time(&self, shard: ShardId, replicas: &Replicas) -> bool {
        replicas.group(shard).is_some_and(Group::has_applied_own_term) && !self.has_gap(shard)
    }

    pub(super) fn has_gap(&self, shard: ShardId) -> bool {
        self.clocks.get(&shard).is_some_and(|clock| clock.has_gap)
    }

    /// Returns the timestamp for a proposal in `shard`. Never zero, which denotes a shard without TTLs.
    pub(super) fn shard_time(&mut self, shard: ShardId, replicas: &Replicas, cx: &Context) -> u64 {
        self.expiries(shard, replicas, cx).map_or(1, |(expiries, _)| expiries.time)
    }
}

/// Returns the latest timestamp that the replica of `shard` has applied, or `None` if no key has ever had a TTL.
pub(super) fn applied_time(shard: ShardId, replicas: &Replicas) -> Option<u64> {
    replicas.group(shard).and_then(Group::machine).map(|machine| machine.time()).filter(|time| *time > 0)
}
