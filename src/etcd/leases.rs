//! The timers of a keyspace's leases. Only the sequencer has them, so a new one gives each lease its full TTL. So does
//! an outage, in which no keep-alive could be confirmed.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use matrixkv_base::{
    planted::{Bug, planted},
    types::Instant,
    wire::ScanDetail,
};
use prost::Message;

use crate::{Status, host::PAGE_ROWS, keyspace::Keyspace, proto::LeaseGrantRequest};

/// Seconds of the shortest and of the longest lease, as with etcd's defaults.
pub(crate) const TTL_MIN: i64 = 2;
pub(crate) const TTL_MAX: i64 = 9_000_000_000;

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
}

impl Leases {
    /// Reads the leases. The caller's name must be in the head already: until then an earlier sequencer can confirm a
    /// keep-alive, and the TTLs must count from a later time.
    pub async fn load(keyspace: &Keyspace) -> Result<Leases, Status> {
        let (mut range, mut granted) = (keyspace.rows.leases(), Vec::new());
        loop {
            let page =
                keyspace.host().scan(range.clone(), ScanDetail::Values, PAGE_ROWS.get(), keyspace.limits().part_bytes);
            let (rows, next) = page.await?;
            for (_, row) in rows {
                granted
                    .push(LeaseGrantRequest::decode(row).map_err(|_| Status::torn("the row of a lease is malformed"))?);
            }
            let Some(next) = next else { break };
            range.start = next.into();
        }
        let now = keyspace.host().now();
        let now = if planted(Bug::EtcdExpireAtTakeover) { Instant::default() } else { now };
        let mut leases = Leases::default();
        granted.into_iter().for_each(|lease| leases.start(lease.id, lease.ttl, now));
        Ok(leases)
    }

    pub fn get(&self, id: i64) -> Option<Lease> {
        self.by_id.get(&id).copied()
    }

    pub fn ids(&self) -> impl ExactSizeIterator<Item = i64> {
        self.by_id.keys().copied()
    }

    /// Lets a new or a renewed lease last for `ttl` seconds from `now`.
    pub fn start(&mut self, id: i64, ttl: i64, now: Instant) {
        self.remove(id);
        self.insert(id, Lease { ttl, deadline: now + Duration::from_secs(ttl.max(0) as u64), was_spared: false });
    }

    fn insert(&mut self, id: i64, lease: Lease) {
        self.by_id.insert(id, lease);
        self.by_deadline.insert((lease.deadline, id));
    }

    /// Gives each lease its full TTL from `now`, after an outage. Until its next keep-alive, further outages only add
    /// the time that they have `lost`. Otherwise no lease would expire in a cluster whose commits are all slow.
    pub fn survive_outage(&mut self, lost: Duration, now: Instant) {
        for (id, lease) in std::mem::take(self).by_id {
            let full = now + Duration::from_secs(lease.ttl.max(0) as u64);
            let deadline = if lease.was_spared { lease.deadline + lost } else { full };
            self.insert(id, Lease { deadline, was_spared: true, ..lease });
        }
    }

    pub fn remove(&mut self, id: i64) {
        if let Some(lease) = self.by_id.remove(&id) {
            self.by_deadline.remove(&(lease.deadline, id));
        }
    }

    /// The leases that had expired at `time`, the oldest first.
    pub fn expired(&self, time: Instant) -> impl Iterator<Item = i64> {
        self.by_deadline.iter().take_while(move |(deadline, _)| *deadline <= time).map(|(_, id)| *id)
    }

    pub fn first_deadline(&self) -> Option<Instant> {
        self.by_deadline.first().map(|(deadline, _)| *deadline)
    }
}
