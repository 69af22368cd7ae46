//! The timers of a keyspace's leases, which exist only on the sequencer's node. A failover resets each lease to its
//! full TTL. So does an *outage*, a period in which no keep-alive could be acknowledged.
//!
//! With `etcd.lease-checkpoints`, a long lease is extended only by the duration of the failover or outage. Its row gets
//! a *checkpoint*: the expiry time on a clock that is stored in the head and pauses during outages. The row is
//! therefore written only once, however long the lease goes without a keep-alive. A short lease gets a checkpoint only
//! after a failover. Its keep-alives thus usually write nothing, and only the first failover after a keep-alive resets
//! its TTL.
//!
//! Invariant: the timer of a lease with a checkpoint never restarts, because a successor would not know about the
//! restart
//! (test `a_keep_alive_clears_the_checkpoint_before_it_is_confirmed_also_on_a_full_disk`).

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

use crate::format::rows::{Checkpoint, LeaseRow};

/// The minimum TTL of a lease in seconds, as with etcd's default settings.
pub(crate) const TTL_MIN: i64 = 2;
/// The maximum TTL of a lease in seconds, as in etcd.
pub(crate) const TTL_MAX: i64 = 9_000_000_000;

/// The time without a successful read of the head after which the cluster or this node counts as having had an outage.
/// It is less than two thirds of the minimum TTL, the margin that clients leave when they send keep-alives.
const OUTAGE: Duration = Duration::from_millis(1200);

/// The TTL in seconds above which a lease counts as long. A long lease gets a checkpoint once it has not been renewed
/// for this time or for half its TTL, whichever is shorter.
const LONG_SECONDS: Threshold<i64> = threshold!("etcd-long-lease-seconds", 10);

#[derive(Clone, Copy)]
pub(crate) struct Lease {
    /// The granted TTL, in seconds.
    pub ttl: i64,
    pub deadline: Instant,
    /// Whether an outage has extended the lease since its last keep-alive.
    was_spared: bool,
    stored: Stored,
}

/// Whether the row of a lease has a checkpoint, or when it will get one.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stored {
    /// The lease needs no checkpoint.
    Never,
    /// A checkpoint must be written at the given time.
    Due(Instant),
    /// The given checkpoint has been written, or may have been.
    Checkpoint(Checkpoint),
}

/// The clock that lease checkpoints refer to. It pauses during outages.
#[derive(Clone, Copy)]
pub(super) struct LeaseClock {
    /// The clock's id, see [`crate::format::rows::Head::lease_clock`].
    pub name: u64,
    /// The clock's reading at `since`, in milliseconds. Each outage moves `since` forward by the lost time.
    pub time: u64,
    pub since: Instant,
}

/// The result of trying to restart the timer of a lease, which is the first step of a keep-alive.
#[derive(Clone, Copy)]
pub(super) enum Restart {
    /// The timer was restarted with the given TTL. The TTL is zero if the lease does not exist.
    Done(i64),
    /// The keep-alive must wait, because the current round may grant, revoke or checkpoint the lease.
    Unsettled,
    /// The checkpoint in the given lease row must be cleared first.
    Blocked(LeaseRow),
}

/// The timers of all committed leases of a keyspace.
#[derive(Default)]
pub(crate) struct Leases {
    by_id: BTreeMap<i64, Lease>,
    by_deadline: BTreeSet<(Instant, i64)>,
    /// The leases in the state [`Stored::Due`], ordered by the time at which their checkpoint is due.
    by_due: BTreeSet<(Instant, i64)>,
    /// The number of leases that have a checkpoint.
    checkpoints: usize,
    /// The leases that the current round may grant, revoke or checkpoint. Their keep-alives wait for the round's
    /// outcome.
    changing: BTreeSet<i64>,
    /// The last time at which a keep-alive could have been acknowledged.
    confirmed: Instant,
    /// The clock for lease checkpoints, or `None` if checkpoints are disabled.
    clock: Option<LeaseClock>,
}

/// Converts a TTL in seconds to a duration, treating a negative TTL as zero.
pub(crate) fn seconds(ttl: i64) -> Duration {
    Duration::from_secs(ttl.max(0) as u64)
}

/// Returns the minimum time that a long lease has left after a failover or an outage, so that its holder can reconnect.
fn grace() -> Duration {
    seconds(LONG_SECONDS.get()) / 2
}

impl LeaseClock {
    fn at(self, moment: Instant) -> u64 {
        self.time + moment.since(self.since).as_millis() as u64
    }

    /// Returns the remaining time of a lease with this `checkpoint` after a failover or an outage. The lease gets the
    /// [`grace`] period only once, because otherwise frequent failovers would keep it alive forever.
    fn left(self, checkpoint: Checkpoint, now: Instant) -> Duration {
        let (deadline, time) = (Duration::from_millis(checkpoint.deadline), Duration::from_millis(self.at(now)));
        (time + grace()).clamp(deadline, deadline + grace()).saturating_sub(time)
    }
}

impl Leases {
    pub(super) fn new(clock: Option<LeaseClock>, now: Instant) -> Leases {
        Leases { confirmed: now, clock, ..Leases::default() }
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
        let stored = self.due_at(ttl, now);
        self.insert(id, Lease { ttl, deadline: now + seconds(ttl), was_spared: false, stored });
    }

    /// Starts the timer of a lease that a new sequencer has loaded. Any checkpoint in `row` must be valid. `left` is
    /// the remaining time that the predecessor handed over, or `None` after a failover.
    pub fn start(&mut self, row: LeaseRow, left: Option<Duration>, now: Instant) {
        let by_checkpoint =
            row.checkpoint.zip(self.clock).map(|(checkpoint, clock)| clock.left(checkpoint, now).min(seconds(row.ttl)));
        let deadline = now + left.or(by_checkpoint).unwrap_or(seconds(row.ttl));
        // After a failover, write a checkpoint immediately. Otherwise frequent failovers would keep the lease alive
        // forever.
        let stored = match row.checkpoint {
            Some(checkpoint) => Stored::Checkpoint(checkpoint),
            None if left.is_none() && self.clock.is_some() => Stored::Due(now),
            None => self.due_at(row.ttl, now),
        };
        self.insert(row.id, Lease { ttl: row.ttl, deadline, was_spared: false, stored });
    }

    fn due_at(&self, ttl: i64, time: Instant) -> Stored {
        if self.clock.is_some() && ttl > LONG_SECONDS.get() { Stored::Due(time) } else { Stored::Never }
    }

    fn insert(&mut self, id: i64, lease: Lease) {
        self.remove(id);
        self.by_id.insert(id, lease);
        self.by_deadline.insert((lease.deadline, id));
        match lease.stored {
            Stored::Never => {}
            Stored::Due(time) => drop(self.by_due.insert((time, id))),
            Stored::Checkpoint(_) => self.checkpoints += 1,
        }
        invariant!(self.by_deadline.len() == self.by_id.len(), "a lease has two timers");
    }

    pub fn remove(&mut self, id: i64) {
        let Some(lease) = self.by_id.remove(&id) else { return };
        self.by_deadline.remove(&(lease.deadline, id));
        match lease.stored {
            Stored::Never => {}
            Stored::Due(time) => drop(self.by_due.remove(&(time, id))),
            Stored::Checkpoint(_) => self.checkpoints -= 1,
        }
    }

    /// Restarts the timer of a lease, unless it has a checkpoint.
    pub(super) fn renew(&mut self, id: i64, now: Instant) -> Restart {
        let restart = match self.get(id) {
            None => Restart::Done(0),
            Some(Lease { ttl, stored: Stored::Checkpoint(checkpoint), .. }) => {
                Restart::Blocked(LeaseRow { id, ttl, checkpoint: Some(checkpoint) })
            }
            Some(Lease { ttl, .. }) => {
                let stored = self.due_at(ttl, now + (seconds(ttl) / 2).min(seconds(LONG_SECONDS.get())));
                self.insert(id, Lease { ttl, deadline: now + seconds(ttl), was_spared: false, stored });
                Restart::Done(ttl)
            }
        };
        if self.changing.contains(&id) { Restart::Unsettled } else { restart }
    }

    /// Records that a keep-alive could have been acknowledged at `now`, and extends the leases if this ends an outage.
    /// A short lease gets its full TTL back. Until its next keep-alive, further outages add only their own duration,
    /// because otherwise no lease would ever expire in a permanently slow cluster.
    pub fn confirm(&mut self, now: Instant) {
        let lost = now.since(self.confirmed).saturating_sub(OUTAGE);
        self.confirmed = now;
        if lost.is_zero() {
            return;
        }
        probe!(Etcd, !self.by_id.is_empty(), "an outage gives the etcd leases their TTL again");
        if let Some(clock) = &mut self.clock {
            clock.since = clock.since + lost;
        }
        for lease in self.by_id.values_mut() {
            let least = match (lease.stored, self.clock) {
                _ if lease.was_spared => None,
                (Stored::Never, _) => Some(seconds(lease.ttl)),
                (Stored::Checkpoint(checkpoint), Some(clock)) => Some(clock.left(checkpoint, now).min(grace())),
                _ => Some(grace()),
            };
            lease.deadline = lease.deadline + lost;
            if let Some(least) = least {
                // Cap the remaining time at the TTL, because the lease may have been renewed during the outage.
                lease.deadline = lease.deadline.clamp(now + least.min(seconds(lease.ttl)), now + seconds(lease.ttl));
            }
            lease.was_spared = true;
        }
        self.by_deadline = self.by_id.iter().map(|(id, lease)| (lease.deadline, *id)).collect();
    }

    /// Returns the next value of [`crate::format::rows::Head::lease_time`], excluding the time of an ongoing outage.
    pub fn time(&self, now: Instant) -> Option<u64> {
        self.clock.map(|clock| clock.at(now.min(self.confirmed + OUTAGE)))
    }

    /// Returns whether any lease has a checkpoint, in which case a successor needs an up-to-date lease clock.
    pub fn has_checkpoints(&self) -> bool {
        self.checkpoints > 0
    }

    /// Returns the next lease to expire, if it has a checkpoint that a keep-alive would have to clear.
    pub fn next_with_checkpoint(&self) -> Option<i64> {
        self.ids().next().filter(|id| matches!(self.by_id[id].stored, Stored::Checkpoint(_)))
    }

    pub fn is_checkpoint_due(&self, now: Instant) -> bool {
        self.by_due.first().is_some_and(|(due, _)| *due <= now)
    }

    /// Creates up to `count_max` checkpoints that are due, marks their leases as [changing](Self::changing), and
    /// returns the rows to write. `rollbacks` returns [`Checkpoint::rollbacks`] for a lease id.
    pub fn take_checkpoints(
        &mut self,
        now: Instant,
        count_max: usize,
        rollbacks: impl Fn(i64) -> u64,
    ) -> Vec<LeaseRow> {
        let Some(clock) = self.clock else { return Vec::new() };
        let due = self.by_due.iter().take_while(|(due, _)| *due <= now).take(count_max);
        let mut rows = Vec::new();
        for id in Vec::from_iter(due.map(|(_, id)| *id)) {
            let lease = self.by_id[&id];
            // Add a millisecond, because the clock rounds down and a lease must not expire early.
            let checkpoint =
                Checkpoint { clock: clock.name, deadline: clock.at(lease.deadline) + 1, rollbacks: rollbacks(id) };
            self.insert(id, Lease { stored: Stored::Checkpoint(checkpoint), ..lease });
            self.changing.insert(id);
            rows.push(LeaseRow { id, ttl: lease.ttl, checkpoint: Some(checkpoint) });
        }
        rows
    }

    /// Forgets the checkpoint in `row`, and schedules the next one for `time`. The caller must be certain that `row` is
    /// not stored and never will be.
    pub fn forget_checkpoint(&mut self, row: LeaseRow, time: Instant) {
        if let Some(lease) =
            self.get(row.id).filter(|lease| Some(lease.stored) == row.checkpoint.map(Stored::Checkpoint))
        {
            self.insert(row.id, Lease { stored: Stored::Due(time), ..lease });
        }
    }

    /// Returns the earliest lease deadline. Returns `None` during an outage, because [`Self::confirm`] will then extend
    /// all deadlines.
    pub fn next_expiry(&self, now: Instant) -> Option<Instant> {
        self.by_deadline.first().map(|(deadline, _)| *deadline).filter(|_| now.since(self.confirmed) <= OUTAGE)
    }

    /// Returns up to `count_max` expired leases, oldest first, and marks them as [changing](Self::changing).
    pub fn take_expired(&mut self, now: Instant, count_max: usize) -> Vec<i64> {
        if self.next_expiry(now).is_none() {
            return Vec::new();
        }
        let expired = self.by_deadline.iter().take_while(|(deadline, _)| *deadline <= now);
        let expired = Vec::from_iter(expired.map(|(_, id)| *id).take(count_max));
        self.changing.extend(&expired);
        expired
    }

    /// Marks leases that the current round may grant or revoke, so that their keep-alives wait.
    pub fn unsettle(&mut self, ids: impl IntoIterator<Item = i64>) {
        self.changing.extend(ids);
    }

    /// Clears the set of changing leases at the end of a round. Returns whether there were any.
    pub fn settle(&mut self) -> bool {
        !mem::take(&mut self.changing).is_empty()
    }

    /// Returns the remaining time of each lease, for a successor. Leases that an unfinished round is changing are
    /// omitted, because the round may have replaced them.
    pub fn hand_over(&mut self, now: Instant) -> BTreeMap<i64, Duration> {
        // Account for an ongoing outage first, so that it does not count against the leases.
        self.confirm(now);
        let settled = self.by_id.iter().filter(|(id, _)| !self.changing.contains(id));
        settled.map(|(id, lease)| (*id, lease.deadline.since(now))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> Instant {
        Instant::default() + Duration::from_millis(millis)
    }

    fn short(id: i64) -> LeaseRow {
        LeaseRow { id, ttl: 2, checkpoint: None }
    }

    #[test]
    fn no_lease_expires_in_an_outage_and_only_the_first_outage_renews() {
        let mut leases = Leases::new(None, at(0));
        leases.start(short(7), None, at(0));
        assert!(leases.take_expired(at(5000), 9).is_empty());
        leases.confirm(at(5000));
        assert_eq!(leases.next_expiry(at(5000)), Some(at(7000)));
        leases.confirm(at(6500));
        assert_eq!(leases.next_expiry(at(6500)), Some(at(7300)));
        assert_eq!(leases.take_expired(at(7300), 9), [7]);
    }

    #[test]
    fn a_lease_that_is_renewed_in_an_outage_gains_no_more_than_its_ttl() {
        let clock = |time, since| Some(LeaseClock { name: 1, time, since: at(since) });
        let mut leases = Leases::new(clock(0, 0), at(0));
        leases.start(LeaseRow { ttl: 20, ..short(7) }, None, at(9000));
        let row = leases.take_checkpoints(at(9000), 9, |_| 0)[0];
        leases.confirm(at(10_000));
        assert_eq!(leases.next_expiry(at(10_000)), Some(at(30_000)));
        let mut successor = Leases::new(clock(leases.time(at(10_000)).unwrap(), 10_000), at(10_000));
        successor.start(row, None, at(10_000));
        assert_eq!(successor.next_expiry(at(10_000)), Some(at(30_000)));
    }

    #[test]
    fn a_keep_alive_gets_no_answer_while_its_lease_may_end() {
        let mut leases = Leases::new(None, at(0));
        leases.start(short(7), Some(Duration::from_millis(100)), at(0));
        leases.start(short(8), None, at(0));
        assert_eq!(leases.take_expired(at(100), 9), [7]);
        let restarts = [7, 8, 9].map(|id| leases.renew(id, at(200)));
        assert!(matches!(restarts, [Restart::Unsettled, Restart::Done(2), Restart::Done(0)]));
    }
}
