//! The timers of a keyspace's leases. They exist only on the node of the sequencer, the task that orders the keyspace's
//! writes. A failover resets each lease to its full TTL. So does an *outage*, a period in which no keep-alive could be
//! acknowledged.
//!
//! With `etcd.lease-checkpoints`, a long lease is extended only by the duration of the failover or outage. For that,
//! its row gets a *checkpoint*: the lease's expiry time, measured on a clock that is stored in the keyspace's metadata
//! row and pauses during outages. An outage does not change that expiry time, so the lease's row is written only once,
//! however long the lease goes without a keep-alive. A short lease gets a checkpoint only after a failover. Its
//! keep-alives thus usually write nothing, and only the first failover after a keep-alive resets its TTL.
//!
//! Invariant: the timer of a lease with a checkpoint never restarts, because the next sequencer would not know about
//! the restart (test `a_keep_alive_clears_the_checkpoint_before_it_is_confirmed_also_on_a_full_disk`).

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    time::Duration,
};

use matrixkv_base::{
    invariant::invariant,
    probe::probe,
    threshold::{Threshold, threshold},
    types::Instant,
};

use crate::format::rows::{LeaseCheckpoint, LeaseRow};

/// The minimum TTL of a lease in seconds, as with etcd's default settings.
pub(crate) const LEASE_TTL_SECONDS_MIN: i64 = 2;
/// The maximum TTL of a lease in seconds, as in etcd.
pub(crate) const LEASE_TTL_SECONDS_MAX: i64 = 9_000_000_000;

/// If no keep-alive could be acknowledged for this long, the cluster is assumed to have had an outage, and leases are
/// extended to make up for it. Clients renew a lease when two thirds of its TTL are left, so this threshold is less
/// than two thirds of the minimum TTL.
const KEEP_ALIVE_OUTAGE_THRESHOLD: Duration = Duration::from_millis(1200);

/// The TTL in seconds above which a lease counts as long. The expiry time of a long lease is stored in a checkpoint
/// once the lease has not been renewed for this time or for half its TTL, whichever is shorter.
const LONG_LEASE_TTL_SECONDS: Threshold<i64> = threshold!("etcd-long-lease-seconds", 10);

/// The timer of one lease.
#[derive(Clone, Copy)]
pub(crate) struct Lease {
    /// The granted TTL, in seconds.
    pub ttl: i64,
    pub deadline: Instant,
    /// Whether an outage has extended the lease since its last keep-alive.
    was_extended_by_outage: bool,
    checkpoint_state: LeaseCheckpointState,
}

/// Whether a lease's expiry time has been persisted in the lease's row (a *checkpoint*), or when that is due.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LeaseCheckpointState {
    /// The lease's expiry time does not need to be persisted in its row.
    NotNeeded,
    /// The lease's expiry time must be persisted at the given time.
    DueAt(Instant),
    /// This checkpoint has been written to the lease's row, or the outcome of that write is unknown.
    Written(LeaseCheckpoint),
}

/// The clock against which the expiry times of leases are persisted. It stands still while the cluster is unavailable.
#[derive(Clone, Copy)]
pub(super) struct LeaseClock {
    /// The random id of this lease clock. A stored lease expiry time is valid only for the id under which it was
    /// written, see [`crate::format::rows::Head::lease_clock`].
    pub id: u64,
    /// The time on this clock at the instant `reading_taken_at`, in milliseconds. The clock does not advance during an
    /// outage, so each outage moves `reading_taken_at` forward by its duration.
    pub clock_time_millis: u64,
    pub reading_taken_at: Instant,
}

/// The result of trying to restart the timer of a lease, which is the first step of a keep-alive.
#[derive(Clone, Copy)]
pub(super) enum LeaseTimerRestartResult {
    /// The lease's timer was restarted. Holds the lease's TTL in seconds, or zero if the lease does not exist.
    Restarted(i64),
    /// The keep-alive must wait, because the write sequencer's pending commit may grant, revoke or checkpoint the
    /// lease.
    CommitPending,
    /// The keep-alive must wait until the lease's checkpoint (its persisted expiry time) has been cleared. Holds the
    /// lease's row.
    AwaitsCheckpointRemoval(LeaseRow),
}

/// The timers of all committed leases of a keyspace.
#[derive(Default)]
pub(crate) struct Leases {
    by_id: BTreeMap<i64, Lease>,
    by_deadline: BTreeSet<(Instant, i64)>,
    /// The leases in the state [`LeaseCheckpointState::DueAt`], ordered by the time at which their checkpoint is due.
    by_checkpoint_time: BTreeSet<(Instant, i64)>,
    checkpointed_lease_count: usize,
    /// The leases that the write sequencer's pending commit may grant, revoke or checkpoint. Their keep-alives wait for
    /// its outcome.
    ids_awaiting_commit: BTreeSet<i64>,
    /// The last time at which the cluster was available enough to acknowledge a keep-alive. A long gap since then is an
    /// outage.
    cluster_last_available_at: Instant,
    /// The clock for lease checkpoints, or `None` if checkpoints are disabled.
    clock: Option<LeaseClock>,
}

/// Converts a TTL in seconds to a duration, treating a negative TTL as zero.
pub(crate) fn ttl_to_duration(ttl: i64) -> Duration {
    Duration::from_secs(ttl.max(0) as u64)
}

/// Returns the minimum time that a lease with a TTL above `LONG_LEASE_TTL_SECONDS` has left after a failover or an
/// outage, so that its holder can reconnect.
fn failover_grace_period() -> Duration {
    ttl_to_duration(LONG_LEASE_TTL_SECONDS.get()) / 2
}

impl LeaseClock {
    fn millis_at(self, moment: Instant) -> u64 {
        self.clock_time_millis + moment.since(self.reading_taken_at).as_millis() as u64
    }

    /// Returns the remaining time of a lease with this `checkpoint` after a failover or an outage. That is at least the
    /// [`failover_grace_period`], but the lease never outlives its checkpoint by more than one such period. Otherwise
    /// frequent failovers would keep it alive forever.
    fn remaining(self, checkpoint: LeaseCheckpoint, now: Instant) -> Duration {
        let deadline = Duration::from_millis(checkpoint.deadline);
        let time = Duration::from_millis(self.millis_at(now));
        (time + failover_grace_period()).clamp(deadline, deadline + failover_grace_period()).saturating_sub(time)
    }
}

impl Leases {
    pub(super) fn new(clock: Option<LeaseClock>, now: Instant) -> Leases {
        Leases { cluster_last_available_at: now, clock, ..Leases::default() }
    }

    pub fn get(&self, id: i64) -> Option<Lease> {
        self.by_id.get(&id).copied()
    }

    /// Returns the lease ids in order of expiry, which is how etcd lists them.
    pub fn ids(&self) -> impl ExactSizeIterator<Item = i64> {
        self.by_deadline.iter().map(|(_, id)| *id)
    }

    /// Starts the timer of a newly granted lease.
    pub fn grant(&mut self, id: i64, ttl: i64, now: Instant) {
        let checkpoint_state = self.checkpoint_state_for(ttl, now);
        self.insert(
            id,
            Lease { ttl, deadline: now + ttl_to_duration(ttl), was_extended_by_outage: false, checkpoint_state },
        );
    }

    /// Starts the timer of a lease that a new sequencer (the task that orders a keyspace's writes) has loaded. The
    /// caller must have removed the checkpoint (the persisted expiry time) from `row` if it is no longer valid.
    /// `remaining` is the lease's remaining TTL as handed over by the previous sequencer, or `None` after a failover.
    pub fn start_timer(&mut self, row: LeaseRow, remaining: Option<Duration>, now: Instant) {
        let by_checkpoint = row
            .checkpoint
            .zip(self.clock)
            .map(|(checkpoint, clock)| clock.remaining(checkpoint, now).min(ttl_to_duration(row.ttl)));
        let deadline = now + remaining.or(by_checkpoint).unwrap_or(ttl_to_duration(row.ttl));
        // After a failover, a lease that has no checkpoint (a persisted expiry time) must get one immediately. Each
        // failover resets such a lease to its full TTL, so frequent failovers would otherwise keep it alive forever.
        let checkpoint_state = match row.checkpoint {
            Some(checkpoint) => LeaseCheckpointState::Written(checkpoint),
            None if remaining.is_none() && self.clock.is_some() => LeaseCheckpointState::DueAt(now),
            None => self.checkpoint_state_for(row.ttl, now),
        };
        self.insert(row.id, Lease { ttl: row.ttl, deadline, was_extended_by_outage: false, checkpoint_state });
    }

    fn checkpoint_state_for(&self, ttl: i64, time: Instant) -> LeaseCheckpointState {
        if self.clock.is_some() && ttl > LONG_LEASE_TTL_SECONDS.get() {
            LeaseCheckpointState::DueAt(time)
        } else {
            LeaseCheckpointState::NotNeeded
        }
    }

    fn insert(&mut self, id: i64, lease: Lease) {
        self.remove(id);
        self.by_id.insert(id, lease);
        self.by_deadline.insert((lease.deadline, id));
        match lease.checkpoint_state {
            LeaseCheckpointState::NotNeeded => {}
            LeaseCheckpointState::DueAt(time) => drop(self.by_checkpoint_time.insert((time, id))),
            LeaseCheckpointState::Written(_) => self.checkpointed_lease_count += 1,
        }
        invariant!(
            self.by_deadline.len() == self.by_id.len(),
            "the lease indexes by id and by deadline differ in size"
        );
    }

    pub fn remove(&mut self, id: i64) {
        let Some(lease) = self.by_id.remove(&id) else { return };
        self.by_deadline.remove(&(lease.deadline, id));
        match lease.checkpoint_state {
            LeaseCheckpointState::NotNeeded => {}
            LeaseCheckpointState::DueAt(time) => drop(self.by_checkpoint_time.remove(&(time, id))),
            LeaseCheckpointState::Written(_) => self.checkpointed_lease_count -= 1,
        }
    }

    /// Restarts the timer of a lease, unless its row has a checkpoint, that is, a stored expiry time that must be
    /// cleared first.
    pub(super) fn renew(&mut self, id: i64, now: Instant) -> LeaseTimerRestartResult {
        let restart = match self.get(id) {
            None => LeaseTimerRestartResult::Restarted(0),
            Some(Lease { ttl, checkpoint_state: LeaseCheckpointState::Written(checkpoint), .. }) => {
                LeaseTimerRestartResult::AwaitsCheckpointRemoval(LeaseRow { id, ttl, checkpoint: Some(checkpoint) })
            }
            Some(Lease { ttl, .. }) => {
                let checkpoint_state = self.checkpoint_state_for(
                    ttl,
                    now + (ttl_to_duration(ttl) / 2).min(ttl_to_duration(LONG_LEASE_TTL_SECONDS.get())),
                );
                self.insert(
                    id,
                    Lease {
                        ttl,
                        deadline: now + ttl_to_duration(ttl),
                        was_extended_by_outage: false,
                        checkpoint_state,
                    },
                );
                LeaseTimerRestartResult::Restarted(ttl)
            }
        };
        if self.ids_awaiting_commit.contains(&id) { LeaseTimerRestartResult::CommitPending } else { restart }
    }

    /// Records that the cluster could acknowledge a keep-alive at `now`. If that ends an outage, extends the leases.
    /// The first outage since a lease's last keep-alive gives the lease its full TTL back, unless it is long enough to
    /// need a checkpoint (a persisted expiry time). Further outages add only their own duration, because otherwise no
    /// lease would ever expire in a permanently slow cluster.
    pub fn record_cluster_available(&mut self, now: Instant) {
        let lost = now.since(self.cluster_last_available_at).saturating_sub(KEEP_ALIVE_OUTAGE_THRESHOLD);
        self.cluster_last_available_at = now;
        if lost.is_zero() {
            return;
        }
        probe!(Etcd, !self.by_id.is_empty(), "an outage gives the etcd leases their TTL again");
        if let Some(clock) = &mut self.clock {
            clock.reading_taken_at = clock.reading_taken_at + lost;
        }
        for lease in self.by_id.values_mut() {
            let remaining_min = match (lease.checkpoint_state, self.clock) {
                _ if lease.was_extended_by_outage => None,
                (LeaseCheckpointState::NotNeeded, _) => Some(ttl_to_duration(lease.ttl)),
                (LeaseCheckpointState::Written(checkpoint), Some(clock)) => {
                    Some(clock.remaining(checkpoint, now).min(failover_grace_period()))
                }
                _ => Some(failover_grace_period()),
            };
            lease.deadline = lease.deadline + lost;
            if let Some(remaining_min) = remaining_min {
                // The deadline was just extended by the duration of the cluster's outage. A lease that was renewed
                // during the outage could now have more than its TTL left, so cap the remaining time at the TTL.
                lease.deadline = lease
                    .deadline
                    .clamp(now + remaining_min.min(ttl_to_duration(lease.ttl)), now + ttl_to_duration(lease.ttl));
            }
            lease.was_extended_by_outage = true;
        }
        self.by_deadline = self.by_id.iter().map(|(id, lease)| (lease.deadline, *id)).collect();
    }

    /// Returns the reading in milliseconds of the clock that measures lease TTLs, to be persisted as
    /// [`crate::format::rows::Head::lease_time`]. The time of an ongoing outage is not counted.
    pub fn lease_clock_millis(&self, now: Instant) -> Option<u64> {
        self.clock.map(|clock| clock.millis_at(now.min(self.cluster_last_available_at + KEEP_ALIVE_OUTAGE_THRESHOLD)))
    }

    /// Returns whether any lease has a checkpoint (its persisted expiry time). If so, the keyspace's persisted lease
    /// clock must be kept up to date, because the next write sequencer measures checkpoints against it.
    pub fn has_checkpoints(&self) -> bool {
        self.checkpointed_lease_count > 0
    }

    /// Returns the id of the lease that expires next, but only if its expiry time has been persisted as a checkpoint. A
    /// keep-alive for such a lease needs a write, to clear the checkpoint.
    pub fn next_to_expire_if_checkpointed(&self) -> Option<i64> {
        self.ids().next().filter(|id| matches!(self.by_id[id].checkpoint_state, LeaseCheckpointState::Written(_)))
    }

    pub fn is_checkpoint_due(&self, now: Instant) -> bool {
        self.by_checkpoint_time.first().is_some_and(|(due, _)| *due <= now)
    }

    /// Creates up to `count_max` of the checkpoints (persisted expiry times of leases) that are due, and returns the
    /// lease rows to write. Marks those leases as [awaiting a commit](Self::ids_awaiting_commit). `rollbacks` maps a
    /// lease id to the number of restores and recoveries that have affected the lease, for
    /// [`LeaseCheckpoint::rollbacks`].
    pub fn take_checkpoints(
        &mut self,
        now: Instant,
        count_max: usize,
        rollbacks: impl Fn(i64) -> u64,
    ) -> Vec<LeaseRow> {
        let Some(clock) = self.clock else { return Vec::new() };
        let due = self.by_checkpoint_time.iter().take_while(|(due, _)| *due <= now).take(count_max);
        let mut rows = Vec::new();
        for id in Vec::from_iter(due.map(|(_, id)| *id)) {
            let lease = self.by_id[&id];
            // Add a millisecond, because the clock rounds down and a lease must not expire early.
            let checkpoint = LeaseCheckpoint {
                clock: clock.id,
                deadline: clock.millis_at(lease.deadline) + 1,
                rollbacks: rollbacks(id),
            };
            self.insert(id, Lease { checkpoint_state: LeaseCheckpointState::Written(checkpoint), ..lease });
            self.ids_awaiting_commit.insert(id);
            rows.push(LeaseRow { id, ttl: lease.ttl, checkpoint: Some(checkpoint) });
        }
        rows
    }

    /// Forgets the checkpoint (a lease's persisted expiry time) in `row`, and schedules the lease's next checkpoint for
    /// `time`. The caller must be certain that the checkpoint is not in storage and never will be: either it has been
    /// removed, or its write was rejected.
    pub fn forget_checkpoint(&mut self, row: LeaseRow, time: Instant) {
        if let Some(lease) = self
            .get(row.id)
            .filter(|lease| Some(lease.checkpoint_state) == row.checkpoint.map(LeaseCheckpointState::Written))
        {
            self.insert(row.id, Lease { checkpoint_state: LeaseCheckpointState::DueAt(time), ..lease });
        }
    }

    /// Returns the earliest lease deadline. Returns `None` during an outage, because [`Self::record_cluster_available`]
    /// will then extend all deadlines.
    pub fn next_expiry(&self, now: Instant) -> Option<Instant> {
        self.by_deadline
            .first()
            .map(|(deadline, _)| *deadline)
            .filter(|_| now.since(self.cluster_last_available_at) <= KEEP_ALIVE_OUTAGE_THRESHOLD)
    }

    /// Returns the ids of up to `count_max` expired leases, oldest first, and marks them as [awaiting the
    /// commit](Self::ids_awaiting_commit) that revokes them.
    pub fn take_expired(&mut self, now: Instant, count_max: usize) -> Vec<i64> {
        if self.next_expiry(now).is_none() {
            return Vec::new();
        }
        let expired = self.by_deadline.iter().take_while(|(deadline, _)| *deadline <= now);
        let expired = Vec::from_iter(expired.map(|(_, id)| *id).take(count_max));
        self.ids_awaiting_commit.extend(&expired);
        expired
    }

    /// Marks leases that the write sequencer's pending commit may grant or revoke, so that their keep-alives wait.
    pub fn mark_awaiting_commit(&mut self, ids: impl IntoIterator<Item = i64>) {
        self.ids_awaiting_commit.extend(ids);
    }

    /// Clears the set of leases that the write sequencer's pending commit may change. Call this once the outcome of
    /// that commit is known. Returns whether the set was non-empty.
    pub fn clear_leases_awaiting_commit(&mut self) -> bool {
        !mem::take(&mut self.ids_awaiting_commit).is_empty()
    }

    /// Returns the remaining time of each lease, for the next sequencer (the task that orders a keyspace's writes).
    /// Leases that a pending commit is changing are omitted, because that commit may have replaced them.
    pub fn remaining_ttls_for_handover(&mut self, now: Instant) -> BTreeMap<i64, Duration> {
        // Account for an ongoing outage first, so that it does not count against the leases.
        self.record_cluster_available(now);
        let settled = self.by_id.iter().filter(|(id, _)| !self.ids_awaiting_commit.contains(id));
        settled.map(|(id, lease)| (*id, lease.deadline.since(now))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn instant_at_millis(millis: u64) -> Instant {
        Instant::default() + Duration::from_millis(millis)
    }

    fn short_lease(id: i64) -> LeaseRow {
        LeaseRow { id, ttl: 2, checkpoint: None }
    }

    #[test]
    fn no_lease_expires_in_an_outage_and_only_the_first_outage_resets_its_ttl() {
        let mut leases = Leases::new(None, instant_at_millis(0));
        leases.start_timer(short_lease(7), None, instant_at_millis(0));
        assert!(leases.take_expired(instant_at_millis(5000), 9).is_empty());
        leases.record_cluster_available(instant_at_millis(5000));
        assert_eq!(leases.next_expiry(instant_at_millis(5000)), Some(instant_at_millis(7000)));
        leases.record_cluster_available(instant_at_millis(6500));
        assert_eq!(leases.next_expiry(instant_at_millis(6500)), Some(instant_at_millis(7300)));
        assert_eq!(leases.take_expired(instant_at_millis(7300), 9), [7]);
    }

    #[test]
    fn a_lease_that_is_renewed_in_an_outage_gains_no_more_than_its_ttl() {
        let clock = |time, since| {
            Some(LeaseClock { id: 1, clock_time_millis: time, reading_taken_at: instant_at_millis(since) })
        };
        let mut leases = Leases::new(clock(0, 0), instant_at_millis(0));
        leases.start_timer(LeaseRow { ttl: 20, ..short_lease(7) }, None, instant_at_millis(9000));
        let row = leases.take_checkpoints(instant_at_millis(9000), 9, |_| 0)[0];
        leases.record_cluster_available(instant_at_millis(10_000));
        assert_eq!(leases.next_expiry(instant_at_millis(10_000)), Some(instant_at_millis(30_000)));
        let mut successor = Leases::new(
            clock(leases.lease_clock_millis(instant_at_millis(10_000)).unwrap(), 10_000),
            instant_at_millis(10_000),
        );
        successor.start_timer(row, None, instant_at_millis(10_000));
        assert_eq!(successor.next_expiry(instant_at_millis(10_000)), Some(instant_at_millis(30_000)));
    }

    #[test]
    fn keep_alive_waits_while_its_lease_is_expiring() {
        let mut leases = Leases::new(None, instant_at_millis(0));
        leases.start_timer(short_lease(7), Some(Duration::from_millis(100)), instant_at_millis(0));
        leases.start_timer(short_lease(8), None, instant_at_millis(0));
        assert_eq!(leases.take_expired(instant_at_millis(100), 9), [7]);
        let restarts = [7, 8, 9].map(|id| leases.renew(id, instant_at_millis(200)));
        assert!(matches!(
            restarts,
            [
                LeaseTimerRestartResult::CommitPending,
                LeaseTimerRestartResult::Restarted(2),
                LeaseTimerRestartResult::Restarted(0)
            ]
        ));
    }
}
