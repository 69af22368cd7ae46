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
//! For the same reason, a leader proposes no timestamp until it has applied all entries of earlier leaders (simulator
//! check `Keys`).

use std::time::Duration;

use super::{TtlScheduler, state::ShardTtlClock};
use crate::{
    raft::{Group, TimestampedEntry},
    store::{
        context::Context,
        lifecycle::replica::{Replica, Replicas},
    },
    types::Instant,
};

/// For this long after the process was stalled, incoming messages may still be stale ones that were queued during the
/// stall.
const POST_STALL_BACKLOG_WINDOW: Duration = Duration::from_secs(1);

/// A period in which this process did not run, for example because it was suspended. The store's clock does not advance
/// during a stall, so that its peers do not appear to have timed out afterwards.
#[derive(Clone, Copy)]
pub(super) struct ProcessStall {
    ended_at: Instant,
    length: Duration,
}

impl Replica {
    /// Creates the TTL clock for a newly opened replica. A replica that a split created keeps the clock that it
    /// inherited.
    pub fn init_ttl_clock(&mut self, now: Instant) {
        if let Some(shard_time_millis) = self.last_applied_timestamp() {
            self.ttl.clock.get_or_insert(ShardTtlClock {
                last_set_at: now,
                shard_time_millis,
                may_have_missed_downtime: true,
            });
        }
    }

    /// Returns whether this replica leads its shard and may propose or report the time on the shard's TTL clock. A new
    /// leader must first apply all entries of earlier leaders, which may set the clock back, and must add any downtime
    /// that the clock has missed.
    pub fn is_leader_with_valid_clock(&self) -> bool {
        self.group().is_some_and(Group::has_applied_own_term) && !self.ttl.clock_may_have_missed_time()
    }

    /// Returns the latest time on the shard's TTL clock that this replica has applied from the raft log, in
    /// milliseconds. Returns `None` if no applied entry had a timestamp.
    pub(super) fn last_applied_timestamp(&self) -> Option<u64> {
        self.machine().map(|machine| machine.shard_time_millis()).filter(|time| *time > 0)
    }
}

impl TtlScheduler {
    /// Resets the TTL clock of `replica` after it has applied a timestamped entry or a raft snapshot.
    pub fn set_clock(&self, replica: &mut Replica, entry: TimestampedEntry, now: Instant) {
        let Some((group, shard_time_millis)) = replica.group().zip(replica.last_applied_timestamp()) else { return };
        if group.is_leader() && group.leader_and_term().1 == entry.term {
            return;
        }
        // Look up when the timestamped raft entry arrived, so that the shard's TTL clock can run on from that moment.
        // The arrival time is unknown if the entry was read from the replica's own log, or was sent by a later leader
        // than the one that proposed it. In both cases the entry's timestamp may be old.
        let arrival = group.entry_arrival_time(entry.index, entry.term).filter(|_| !entry.is_from_snapshot);
        let is_fresh =
            |at: Instant| self.last_stall.is_none_or(|stall| at >= stall.ended_at + POST_STALL_BACKLOG_WINDOW);
        let may_have_missed_downtime = !arrival.is_some_and(is_fresh);
        replica.ttl.clock =
            Some(ShardTtlClock { last_set_at: arrival.unwrap_or(now), shard_time_millis, may_have_missed_downtime });
    }

    /// Advances the TTL clocks of all shards by `length`, the duration of a process stall that ended at `now`. The
    /// store's own time, such as `now`, does not count the stall.
    pub fn record_process_stall(&mut self, replicas: &mut Replicas, length: Duration, now: Instant) {
        self.last_stall = Some(ProcessStall { ended_at: now, length });
        for Replica { ttl, .. } in replicas.iter_mut() {
            if let Some(clock) = &mut ttl.clock {
                clock.shard_time_millis += length.as_millis() as u64;
            }
            ttl.record_outage();
            // Have the leader write a fresh timestamp to the raft log. If its followers stalled too, between receiving
            // an entry and learning of its commit, their TTL clocks are now behind.
            ttl.request_clock_time_proposal();
        }
    }

    /// Returns the real time between `since` and `now`, including the last process stall if it falls in between.
    #[inline]
    pub fn elapsed_including_stall(&self, since: Instant, now: Instant) -> Duration {
        let stall = self.last_stall.filter(|stall| since < stall.ended_at);
        now.since(since) + stall.map_or(Duration::ZERO, |stall| stall.length)
    }

    /// Returns the timestamp for a proposal of `replica`. Never zero, which denotes a shard without TTLs.
    pub(super) fn shard_time(&mut self, replica: &mut Replica, cx: &Context) -> u64 {
        self.leader_expiry_state(replica, cx).map_or(1, |(expiries, _)| expiries.ttl_clock_millis)
    }
}
