//! The timers of a keyspace's leases. Only the node of the sequencer has them. A failover gives each lease its full TTL,
//! and so does an outage, in which no keep-alive could be confirmed.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    time::Duration,
};

use matrixkv_base::{probe::probe, types::Instant};

/// Seconds of the shortest and of the longest lease, as with etcd's defaults.
pub(crate) const TTL_MIN: i64 = 2;
pub(crate) const TTL_MAX: i64 = 9_000_000_000;

/// A longer time without a read of the head shows that the cluster or this node stood still. It is below the two thirds
/// of the shortest TTL that clients leave between keep-alives.
const OUTAGE: Duration = Duration::from_millis(1200);

#[derive(Clone, Copy)]
pub(crate) struct Lease {
    /// Seconds.
    pub ttl: i64,
    pub deadline: Instant,
    /// Whether an outage has renewed it since its holder did.
    was_spared: bool,
}

/// The leases that are committed.
#[derive(Default)]
pub(crate) struct Leases {
    by_id: BTreeMap<i64, Lease>,
    by_deadline: BTreeSet<(Instant, i64)>,
    /// The leases that the present round may grant or end. Their keep-alives wait for its outcome.
    changing: BTreeSet<i64>,
    /// When a keep-alive could last be confirmed.
    confirmed: Instant,
}

/// A TTL as a time.
pub(crate) fn seconds(ttl: i64) -> Duration {
    Duration::from_secs(ttl.max(0) as u64)
}

impl Leases {
    pub fn new(now: Instant) -> Leases {
        Leases { confirmed: now, ..Leases::default() }
    }

    pub fn get(&self, id: i64) -> Option<Lease> {
        self.by_id.get(&id).copied()
    }

    /// In the order in which they expire, as etcd lists them.
    pub fn ids(&self) -> impl ExactSizeIterator<Item = i64> {
        self.by_deadline.iter().map(|(_, id)| *id)
    }

    /// Sets the timer of a new or a renewed lease.
    pub fn start(&mut self, id: i64, ttl: i64, deadline: Instant) {
        self.remove(id);
        self.by_id.insert(id, Lease { ttl, deadline, was_spared: false });
        self.by_deadline.insert((deadline, id));
    }

    pub fn remove(&mut self, id: i64) {
        if let Some(lease) = self.by_id.remove(&id) {
            self.by_deadline.remove(&(lease.deadline, id));
        }
    }

    /// Restarts the timer of a lease. Gives its TTL, which is zero if it is gone, or `None` if that is not decided yet.
    pub fn renew(&mut self, id: i64, now: Instant) -> Option<i64> {
        let ttl = self.get(id).map(|lease| lease.ttl);
        if let Some(ttl) = ttl {
            self.start(id, ttl, now + seconds(ttl));
        }
        (!self.changing.contains(&id)).then(|| ttl.unwrap_or(0))
    }

    /// A keep-alive could be confirmed at `now`. After an outage each lease gets its full TTL. Until its next keep-alive,
    /// further outages only add the time that they took. Otherwise no lease would expire in a cluster that is always slow.
    pub fn confirm(&mut self, now: Instant) {
        let lost = now.since(self.confirmed).saturating_sub(OUTAGE);
        self.confirmed = now;
        if lost.is_zero() {
            return;
        }
        probe!(Etcd, !self.by_id.is_empty(), "an outage gives the etcd leases their TTL again");
        for lease in self.by_id.values_mut() {
            lease.deadline = if lease.was_spared { lease.deadline + lost } else { now + seconds(lease.ttl) };
            lease.was_spared = true;
        }
        self.by_deadline = self.by_id.iter().map(|(id, lease)| (lease.deadline, *id)).collect();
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

    #[test]
    fn no_lease_expires_in_an_outage_and_only_the_first_outage_renews() {
        let mut leases = Leases::new(at(0));
        leases.start(7, 2, at(2000));
        assert!(leases.take_expired(at(5000), 9).is_empty());
        leases.confirm(at(5000));
        assert_eq!(leases.next_expiry(at(5000)), Some(at(7000)));
        leases.confirm(at(6500));
        assert_eq!(leases.next_expiry(at(6500)), Some(at(7300)));
        assert_eq!(leases.take_expired(at(7300), 9), [7]);
    }

    #[test]
    fn a_keep_alive_gets_no_answer_while_its_lease_may_end() {
        let mut leases = Leases::new(at(0));
        leases.start(7, 2, at(100));
        leases.start(8, 2, at(2000));
        assert_eq!(leases.take_expired(at(100), 9), [7]);
        assert_eq!([7, 8, 9].map(|id| leases.renew(id, at(200))), [None, Some(2), Some(0)]);
    }
}
