//! Tracks the transactions whose locks this node's store has reported as overdue.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Bytes;
use matrixkv_base::{
    threshold::{Threshold, threshold},
    types::{Instant, ShardId, StoreId},
    wire::{LongHeldLock, TxnId},
};
use tokio::sync::Semaphore;

/// The maximum number of transactions with overdue locks that a node resolves concurrently. Beyond that, it drops the
/// store's reports of overdue locks, which the store repeats later.
const CONCURRENT_RESOLUTIONS_MAX: usize = 8192;
/// The maximum number of concurrent lock resolution requests to one transaction coordinator, or to one shard with
/// primary locks.
const RESOLVE_REQUESTS_PER_TARGET_MAX: Threshold<usize> = threshold!("overdue-questions", 256);
/// The age at which a lock is reported to health checks. By then, requests waiting for its key would fail.
const LONG_HELD_LOCK_AGE: Duration = Duration::from_secs(5);
/// How long the store's report of an overdue lock stays valid. A lock that the store has not reported again by then is
/// assumed to be released.
const OVERDUE_LOCK_REPORT_TTL: Duration = Duration::from_secs(1);
/// The maximum number of long-held locks that a node remembers.
const LONG_HELD_LOCKS_MAX: usize = 256;

/// The destination of a lock resolution request. Each destination has its own queue, so one that is down does not delay
/// the others.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum LockResolutionRecipient {
    Coordinator(StoreId),
    /// The request goes to the shard that holds the transaction's primary lock. `None` if this node does not know which
    /// shard that is.
    PrimaryLock(Option<ShardId>),
}

/// The overdue locks (held so long that their coordinator may have died) in the shards that this node leads.
#[derive(Default)]
pub(super) struct OverdueLocks {
    /// The transactions being resolved, each with its reported keys from all shards.
    resolving: BTreeMap<TxnId, BTreeSet<Bytes>>,
    permits_by_target: BTreeMap<LockResolutionRecipient, Weak<Semaphore>>,
    /// The coordinators whose latest status query got no response, each with the time at which that query failed.
    coordinator_query_failed_at: BTreeMap<StoreId, Instant>,
    /// The long-held locks to show in health checks, each with the time of its latest report.
    long_held_locks: BTreeMap<TxnId, (LongHeldLock, Instant)>,
}

impl OverdueLocks {
    /// Records an overdue lock that the store has reported, and keeps it for health checks if it is old enough.
    pub fn record_overdue_lock(&mut self, id: TxnId, lock: LongHeldLock, now: Instant) {
        self.long_held_locks.retain(|_, (_, reported)| now.since(*reported) < OVERDUE_LOCK_REPORT_TTL);
        if lock.age >= LONG_HELD_LOCK_AGE && self.long_held_locks.len() < LONG_HELD_LOCKS_MAX {
            self.long_held_locks.insert(id, (lock, now));
        }
    }

    /// Claims the transaction for the calling task to resolve. Returns `false` if another task has already claimed it,
    /// or if too many transactions are being resolved.
    pub fn begin_resolving_txn(&mut self, id: TxnId, keys: Vec<Bytes>) -> bool {
        let is_new = !self.resolving.contains_key(&id);
        if is_new && self.resolving.len() >= CONCURRENT_RESOLUTIONS_MAX {
            return false;
        }
        self.resolving.entry(id).or_default().extend(keys);
        is_new
    }

    /// Returns the keys reported for a transaction that [`Self::begin_resolving_txn`] has claimed, in sorted order.
    pub fn keys_of(&self, id: TxnId) -> Vec<Bytes> {
        self.resolving[&id].iter().cloned().collect()
    }

    /// Returns the semaphore that limits how many requests this node sends to `target` concurrently while it resolves
    /// transactions with overdue locks.
    pub fn request_semaphore_for(&mut self, target: LockResolutionRecipient) -> Arc<Semaphore> {
        if let Some(semaphore) = self.permits_by_target.get(&target).and_then(Weak::upgrade) {
            return semaphore;
        }
        self.permits_by_target.retain(|_, semaphore| semaphore.strong_count() > 0);
        let semaphore = Arc::new(Semaphore::new(RESOLVE_REQUESTS_PER_TARGET_MAX.get()));
        self.permits_by_target.insert(target, Arc::downgrade(&semaphore));
        semaphore
    }

    /// Records whether a status query to `coordinator` got a response.
    pub fn record_coordinator_query(&mut self, coordinator: StoreId, has_responded: bool, now: Instant) {
        match has_responded {
            true => self.coordinator_query_failed_at.remove(&coordinator),
            false => self.coordinator_query_failed_at.insert(coordinator, now),
        };
    }

    /// Returns whether the latest status query to `coordinator` got no response, and failed after `time`.
    pub fn is_unresponsive_since(&self, coordinator: StoreId, time: Instant) -> bool {
        self.coordinator_query_failed_at.get(&coordinator).is_some_and(|failed_at| *failed_at > time)
    }

    /// Returns the number of transactions being resolved.
    pub fn resolving_count(&self) -> usize {
        self.resolving.len()
    }

    pub fn finish_resolving_txn(&mut self, id: TxnId) {
        assert!(self.resolving.remove(&id).is_some(), "only a claimed transaction is resolved");
    }

    /// Returns the long-held locks that the store is still reporting.
    pub fn long_held_locks(&self, now: Instant) -> Vec<LongHeldLock> {
        let lasting =
            self.long_held_locks.values().filter(|(_, reported)| now.since(*reported) < OVERDUE_LOCK_REPORT_TTL);
        lasting.map(|(lock, _)| lock.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use matrixkv_base::types::Incarnation;

    use super::*;

    #[test]
    fn one_resolver_task_collects_the_keys_of_all_shards() {
        let id = TxnId { number: 1, store: StoreId(1), incarnation: Incarnation(1) };
        let mut overdue = OverdueLocks::default();
        assert_eq!(["z", "a", "z"].map(|key| overdue.begin_resolving_txn(id, vec![key.into()])), [true, false, false]);
        assert_eq!(overdue.keys_of(id), ["a", "z"]);
    }

    #[test]
    fn one_timeout_fails_all_queries_queued_for_the_coordinator() {
        let paused = StoreId(1);
        let other = StoreId(2);
        let at = |seconds| Instant::default() + Duration::from_secs(seconds);
        let mut overdue = OverdueLocks::default();
        let semaphore = overdue.request_semaphore_for(LockResolutionRecipient::Coordinator(paused));
        let _permits = semaphore.try_acquire_many(RESOLVE_REQUESTS_PER_TARGET_MAX.get() as u32).unwrap();
        assert_eq!(overdue.request_semaphore_for(LockResolutionRecipient::Coordinator(paused)).available_permits(), 0);
        assert_eq!(
            overdue.request_semaphore_for(LockResolutionRecipient::Coordinator(other)).available_permits(),
            RESOLVE_REQUESTS_PER_TARGET_MAX.get()
        );
        overdue.record_coordinator_query(paused, false, at(2));
        assert!(overdue.is_unresponsive_since(paused, at(1)));
        // The query to the paused coordinator failed at time 2. That does not make the coordinator unresponsive for a
        // query that was queued later, at time 3, since it may have resumed by then.
        assert!(!overdue.is_unresponsive_since(paused, at(3)) && !overdue.is_unresponsive_since(other, at(1)));
        overdue.record_coordinator_query(paused, true, at(4));
        assert!(!overdue.is_unresponsive_since(paused, at(1)));
    }
}
