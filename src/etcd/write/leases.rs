//! The timers of a keyspace's leases. Only the node of the sequencer has them. A failover gives each lease its full TTL,
//! and so does an outage, in which no keep-alive could be confirmed.
//!
//! With `etcd.lease-checkpoints` a long lease gains only the time that these took. Its row gets a *checkpoint*: its end by
//! a clock that the head carries on, and that stands still in an outage. So a row is written once, however long it waits.
//! A short lease gets a checkpoint only after a failover, so its keep-alives usually write nothing, and only the first
//! failover since a keep-alive renews it.
//!
//! Invariant: the timer of a lease with a checkpoint does not restart, since a successor would not know of that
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

/// Seconds of the shortest and of the longest lease, as with etcd's defaults.
pub(crate) const TTL_MIN: i64 = 2;
pub(crate) const TTL_MAX: i64 = 9_000_000_000;

/// A longer time without a read of the head shows that the cluster or this node stood still. It is below the two thirds
/// of the shortest TTL that clients leave between keep-alives.
const OUTAGE: Duration = Duration::from_millis(1200);

/// A lease with more seconds is long. It gets a checkpoint when it has not been renewed for so long, or for half its TTL.
const LONG_SECONDS: Threshold<i64> = threshold!("etcd-long-lease-seconds", 10);

#[derive(Clone, Copy)]
pub(crate) struct Lease {
    /// Seconds.
    pub ttl: i64,
    pub deadline: Instant,
    /// Whether an outage has renewed it since its holder did.
    was_spared: bool,
    stored: Stored,
}

/// The state of a lease's row.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stored {
    /// It gets no checkpoint.
    Never,
    /// It gets one at this time.
    Due(Instant),
    /// It may have this one.
    Checkpoint(Checkpoint),
}

/// The clock of the checkpoints.
#[derive(Clone, Copy)]
pub(super) struct LeaseClock {
    /// See [`crate::format::rows::Head::lease_clock`].
    pub name: u64,
    /// Its milliseconds at the moment `since`, which each outage moves on.
    pub time: u64,
    pub since: Instant,
}

/// The first step of a keep-alive.
#[derive(Clone, Copy)]
pub(super) enum Restart {
    /// The timer has restarted with this TTL, which is zero if the lease is gone.
    Done(i64),
    /// The present round may grant, end or store the lease.
    Unsettled,
    /// This row must lose its checkpoint first.
    Blocked(LeaseRow),
}

/// The leases that are committed.
#[derive(Default)]
pub(crate) struct Leases {
    by_id: BTreeMap<i64, Lease>,
    by_deadline: BTreeSet<(Instant, i64)>,
    /// Those that are [`Stored::Due`].
    by_due: BTreeSet<(Instant, i64)>,
    /// The number of those with a checkpoint.
    checkpoints: usize,
    /// The leases that the present round may grant, end or store. Their keep-alives wait for its outcome.
    changing: BTreeSet<i64>,
    /// When a keep-alive could last be confirmed.
    confirmed: Instant,
    /// `None` without checkpoints.
    clock: Option<LeaseClock>,
}

/// A TTL as a time.
pub(crate) fn seconds(ttl: i64) -> Duration {
    Duration::from_secs(ttl.max(0) as u64)
}

/// The least time that a long lease has after a failover or an outage, in which its holder can connect again.
fn grace() -> Duration {
    seconds(LONG_SECONDS.get()) / 2
}

impl LeaseClock {
    fn at(self, moment: Instant) -> u64 {
        self.time + moment.since(self.since).as_millis() as u64
    }

    /// The time that a lease with this `checkpoint` has after a failover or an outage. It has the [`grace`] only once, or
    /// failovers that come often enough would renew it for ever.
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

    /// In the order in which they expire, as etcd lists them.
    pub fn ids(&self) -> impl ExactSizeIterator<Item = i64> {
        self.by_deadline.iter().map(|(_, id)| *id)
    }

    /// Sets the timer of a lease that has just been granted.
    pub fn grant(&mut self, id: i64, ttl: i64, now: Instant) {
        let stored = self.due_at(ttl, now);
        self.insert(id, Lease { ttl, deadline: now + seconds(ttl), was_spared: false, stored });
    }

    /// Sets the timer of a lease whose row a new sequencer has read. The checkpoint of `row` must be valid. `left` is the
    /// time that a predecessor has handed over, and `None` after a failover.
    pub fn start(&mut self, row: LeaseRow, left: Option<Duration>, now: Instant) {
        let by_checkpoint =
            row.checkpoint.zip(self.clock).map(|(checkpoint, clock)| clock.left(checkpoint, now).min(seconds(row.ttl)));
        let deadline = now + left.or(by_checkpoint).unwrap_or(seconds(row.ttl));
        // It is due at once, or failovers that come often enough would renew it for ever.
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

    /// A keep-alive could be confirmed at `now`. After an outage each short lease gets its full TTL. Until its next
    /// keep-alive, further outages only add the time that they took. Otherwise no lease would expire in a cluster that is
    /// always slow.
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
                // It may have been renewed in the outage.
                lease.deadline = lease.deadline.clamp(now + least.min(seconds(lease.ttl)), now + seconds(lease.ttl));
            }
            lease.was_spared = true;
        }
        self.by_deadline = self.by_id.iter().map(|(id, lease)| (lease.deadline, *id)).collect();
    }

    /// The next [`crate::format::rows::Head::lease_time`]. It leaves out an outage that has not ended yet.
    pub fn time(&self, now: Instant) -> Option<u64> {
        self.clock.map(|clock| clock.at(now.min(self.confirmed + OUTAGE)))
    }

    /// Whether a successor would need that time.
    pub fn has_checkpoints(&self) -> bool {
        self.checkpoints > 0
    }

    /// The lease that expires next, if its keep-alive has to clear a checkpoint.
    pub fn next_with_checkpoint(&self) -> Option<i64> {
        self.ids().next().filter(|id| matches!(self.by_id[id].stored, Stored::Checkpoint(_)))
    }

    pub fn is_checkpoint_due(&self, now: Instant) -> bool {
        self.by_due.first().is_some_and(|(due, _)| *due <= now)
    }

    /// The rows of the leases whose checkpoints are due, which are [changing](Self::changing) from now on. `rollbacks`
    /// gives [`Checkpoint::rollbacks`] for a lease.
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
            // The clock rounds down, and a lease must not end early.
            let checkpoint =
                Checkpoint { clock: clock.name, deadline: clock.at(lease.deadline) + 1, rollbacks: rollbacks(id) };
            self.insert(id, Lease { stored: Stored::Checkpoint(checkpoint), ..lease });
            self.changing.insert(id);
            rows.push(LeaseRow { id, ttl: lease.ttl, checkpoint: Some(checkpoint) });
        }
        rows
    }

    /// It is certain that the lease does not have this `row`, and never will. Its next checkpoint is due at `time`.
    pub fn forget_checkpoint(&mut self, row: LeaseRow, time: Instant) {
        if let Some(lease) =
            self.get(row.id).filter(|lease| Some(lease.stored) == row.checkpoint.map(Stored::Checkpoint))
        {
            self.insert(row.id, Lease { stored: Stored::Due(time), ..lease });
        }
    }

    /// The first deadline. There is none during an outage, since [`Self::confirm`] will move them all.
    pub fn next_expiry(&self, now: Instant) -> Option<Instant> {
        self.by_deadline.first().map(|(deadline, _)| *deadline).filter(|_| now.since(self.confirmed) <= OUTAGE)
    }

    /// The oldest leases that have expired, which are [changing](Self::changing) from now on.
    pub fn take_expired(&mut self, now: Instant, count_max: usize) -> Vec<i64> {
        if self.next_expiry(now).is_none() {
            return Vec::new();
        }
        let expired = self.by_deadline.iter().take_while(|(deadline, _)| *deadline <= now);
        let expired = Vec::from_iter(expired.map(|(_, id)| *id).take(count_max));
        self.changing.extend(&expired);
        expired
    }

    /// The present round may grant or end these leases.
    pub fn unsettle(&mut self, ids: impl IntoIterator<Item = i64>) {
        self.changing.extend(ids);
    }

    /// The round has ended. Whether it had unsettled a lease.
    pub fn settle(&mut self) -> bool {
        !mem::take(&mut self.changing).is_empty()
    }

    /// The time that each lease has left. Those of an unfinished round are missing, since it may have replaced them.
    pub fn hand_over(&mut self, now: Instant) -> BTreeMap<i64, Duration> {
        // An outage that has not ended yet must not run the timers down.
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
