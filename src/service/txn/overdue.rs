//! The transactions whose locks this node's store has reported as overdue.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Bytes;
use tokio::sync::Semaphore;

use crate::{
    threshold::{Threshold, threshold},
    types::{Instant, ShardId, StoreId},
    wire::{LongLock, TxnId},
};

/// Transactions of others that a node looks after at once. Its store reports the rest again.
const RESOLVING_MAX: usize = 8192;
/// Those of them that have a request on its way to one [`Target`].
const AT_ONCE: Threshold<usize> = threshold!("overdue-questions", 256);
/// A lock lasts too long when a request for its key would fail.
const LONG_LOCK: Duration = Duration::from_secs(5);
/// A lock that the store has not reported for this time is over.
const REPORT_LASTS: Duration = Duration::from_secs(1);
/// The limit on the number of long-lasting locks that a node remembers.
const LONG_LOCKS_MAX: usize = 256;

/// The receiver of a resolver's request. Each has a queue of its own, so one that is down delays no other one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Target {
    Coordinator(StoreId),
    /// The shard of the primary lock, if its route is known.
    PrimaryLock(Option<ShardId>),
}

/// The overdue locks of the shards that this node leads.
#[derive(Default)]
pub(super) struct OverdueLocks {
    /// The claimed transactions, each with its reported keys in all shards.
    resolving: BTreeMap<TxnId, BTreeSet<Bytes>>,
    queues: BTreeMap<Target, Weak<Semaphore>>,
    /// The time at which a question to each coordinator has last ended without an answer.
    unanswered: BTreeMap<StoreId, Instant>,
    /// The locks for health checks, each with the time of its last report.
    long_locks: BTreeMap<TxnId, (LongLock, Instant)>,
}

impl OverdueLocks {
    /// Records a report of the store.
    pub fn report(&mut self, id: TxnId, lock: LongLock, now: Instant) {
        self.long_locks.retain(|_, (_, reported)| now.since(*reported) < REPORT_LASTS);
        if lock.age >= LONG_LOCK && self.long_locks.len() < LONG_LOCKS_MAX {
            self.long_locks.insert(id, (lock, now));
        }
    }

    /// Claims the transaction for the calling task. False if another task resolves it, or too many are being resolved.
    pub fn begin_resolving(&mut self, id: TxnId, keys: Vec<Bytes>) -> bool {
        let is_new = !self.resolving.contains_key(&id);
        if is_new && self.resolving.len() >= RESOLVING_MAX {
            return false;
        }
        self.resolving.entry(id).or_default().extend(keys);
        is_new
    }

    /// The keys that were reported for a claimed transaction, ascending.
    pub fn keys_of(&self, id: TxnId) -> Vec<Bytes> {
        self.resolving[&id].iter().cloned().collect()
    }

    /// The queue for requests to `target`.
    pub fn queue(&mut self, target: Target) -> Arc<Semaphore> {
        if let Some(queue) = self.queues.get(&target).and_then(Weak::upgrade) {
            return queue;
        }
        self.queues.retain(|_, queue| queue.strong_count() > 0);
        let queue = Arc::new(Semaphore::new(AT_ONCE.get()));
        self.queues.insert(target, Arc::downgrade(&queue));
        queue
    }

    /// A question to a coordinator has ended.
    pub fn note_question(&mut self, coordinator: StoreId, is_answered: bool, now: Instant) {
        match is_answered {
            true => self.unanswered.remove(&coordinator),
            false => self.unanswered.insert(coordinator, now),
        };
    }

    /// Whether the last question to a coordinator has ended after `time`, and without an answer.
    pub fn is_silent_since(&self, coordinator: StoreId, time: Instant) -> bool {
        self.unanswered.get(&coordinator).is_some_and(|ended| *ended > time)
    }

    /// The number of claimed transactions.
    pub fn claimed(&self) -> usize {
        self.resolving.len()
    }

    pub fn end_resolving(&mut self, id: TxnId) {
        assert!(self.resolving.remove(&id).is_some(), "only a claimed transaction is resolved");
    }

    /// The locks that last too long, and that the store still reports.
    pub fn long_locks(&self, now: Instant) -> Vec<LongLock> {
        let lasting = self.long_locks.values().filter(|(_, reported)| now.since(*reported) < REPORT_LASTS);
        lasting.map(|(lock, _)| lock.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Incarnation;

    #[test]
    fn one_task_gets_the_keys_of_all_shards() {
        let id = TxnId { number: 1, store: StoreId(1), incarnation: Incarnation(1) };
        let mut overdue = OverdueLocks::default();
        assert_eq!(["z", "a", "z"].map(|key| overdue.begin_resolving(id, vec![key.into()])), [true, false, false]);
        assert_eq!(overdue.keys_of(id), ["a", "z"]);
    }

    #[test]
    fn one_timeout_ends_the_questions_that_were_queued_for_that_coordinator() {
        let (paused, other, at) = (StoreId(1), StoreId(2), |seconds| Instant::default() + Duration::from_secs(seconds));
        let mut overdue = OverdueLocks::default();
        let queue = overdue.queue(Target::Coordinator(paused));
        let _asking = queue.try_acquire_many(AT_ONCE.get() as u32).unwrap();
        assert_eq!(overdue.queue(Target::Coordinator(paused)).available_permits(), 0);
        assert_eq!(overdue.queue(Target::Coordinator(other)).available_permits(), AT_ONCE.get());
        overdue.note_question(paused, false, at(2));
        assert!(overdue.is_silent_since(paused, at(1)));
        // A later question is asked, since the coordinator may have resumed.
        assert!(!overdue.is_silent_since(paused, at(3)) && !overdue.is_silent_since(other, at(1)));
        overdue.note_question(paused, true, at(4));
        assert!(!overdue.is_silent_since(paused, at(1)));
    }
}
