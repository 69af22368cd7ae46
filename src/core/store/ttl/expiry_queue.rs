//! The queue of a shard's keys that expire next. Its memory is bounded: when it is full, the keys that expire last are
//! evicted.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::invariant::invariant;

/// The approximate overhead in bytes of each key in a `RemoveExpired` entry.
pub(super) const REMOVAL_KEY_OVERHEAD_BYTES: usize = 16;
/// The approximate memory in bytes of one key in the expiry queue. A longer key counts as several.
pub(super) const BYTES_PER_QUEUED_KEY: usize = 256;

/// Returns how many keys `key` counts as towards the queue's capacity.
fn key_weight(key: &[u8]) -> usize {
    1 + key.len() / BYTES_PER_QUEUED_KEY
}

/// A bounded queue of keys, ordered by their expiry time on the shard's TTL clock.
pub(super) struct ExpiryQueue {
    by_key: BTreeMap<Bytes, u64>,
    by_time: BTreeSet<(u64, Bytes)>,
    /// How much of the queue's capacity is in use, counted in keys. A long key counts as several.
    used_capacity: usize,
    /// The queue contains every key that expires before this time. `u64::MAX` if no key was evicted.
    complete_until_millis: u64,
}

impl Default for ExpiryQueue {
    fn default() -> ExpiryQueue {
        ExpiryQueue {
            by_key: BTreeMap::new(),
            by_time: BTreeSet::new(),
            used_capacity: 0,
            complete_until_millis: u64::MAX,
        }
    }
}

impl ExpiryQueue {
    /// Returns whether the shard may have a key that expires, either in the queue or evicted from it.
    pub fn may_have_keys(&self) -> bool {
        !self.by_time.is_empty() || self.has_evicted_keys()
    }

    /// Returns whether any key with a TTL was dropped from the queue for lack of room, so that the queue is incomplete.
    pub fn has_evicted_keys(&self) -> bool {
        self.complete_until_millis != u64::MAX
    }

    /// Returns whether a key that was evicted from the expiry queue for lack of room may have expired at `time`.
    pub fn may_have_evicted_expired_key(&self, time: u64) -> bool {
        self.complete_until_millis < time
    }

    /// Forgets that keys were evicted from this queue for lack of room. Call this when a scan of all rows starts,
    /// because the scan finds those keys again.
    pub fn forget_evictions(&mut self) {
        self.complete_until_millis = u64::MAX;
    }

    /// Returns whether the queue is full and all its keys have expired at `time`. Adding a key could then evict one
    /// that is already due for removal.
    pub fn is_full_of_expired(&self, time: u64, keys_max: usize) -> bool {
        self.used_capacity >= keys_max && self.by_time.last().is_some_and(|(last, _)| *last < time)
    }

    /// Requeues a key whose removal failed, unless a newer write has queued it again since.
    pub fn requeue(&mut self, key: Bytes, expiry: u64, keys_max: usize) {
        if !self.by_key.contains_key(&key) {
            self.insert(key, expiry, keys_max);
        }
    }

    /// Inserts or updates a key, and evicts the keys that expire last if there are more than `keys_max`.
    pub fn insert(&mut self, key: Bytes, expiry: u64, keys_max: usize) {
        if let Some(before) = self.by_key.insert(key.clone(), expiry) {
            self.by_time.remove(&(before, key.clone()));
        } else {
            self.used_capacity += key_weight(&key);
        }
        self.by_time.insert((expiry, key));
        while self.by_time.last().is_some_and(|(_, key)| self.used_capacity - key_weight(key) >= keys_max) {
            let (last, key) = self.by_time.pop_last().expect("queue is not empty");
            self.remove_from_key_index(&key);
            self.complete_until_millis = self.complete_until_millis.min(last);
        }
    }

    fn remove_from_key_index(&mut self, key: &Bytes) {
        self.by_key.remove(key);
        self.used_capacity -= key_weight(key);
    }

    /// Asserts that the two indexes and the total weight are consistent.
    pub fn check_invariants(&self) {
        invariant!(
            self.by_key.len() == self.by_time.len(),
            "expiry queue has {} keys but {} expiry times",
            self.by_key.len(),
            self.by_time.len()
        );
        let sum: usize = self.by_key.keys().map(|key| key_weight(key)).sum();
        invariant!(sum == self.used_capacity, "expiry queue weighs {sum}, but the counter says {}", self.used_capacity);
    }

    /// Returns the earliest expiry in the queue.
    pub fn earliest_expiry(&self) -> Option<u64> {
        self.by_time.first().map(|(expiry, _)| *expiry)
    }

    /// Removes `key` from the queue if it has expired at `time`, and returns its expiry.
    pub fn take_if_expired(&mut self, key: &Bytes, time: u64) -> Option<u64> {
        let expiry = self.by_key.get(key).copied().filter(|expiry| *expiry < time)?;
        self.remove_from_key_index(key);
        self.by_time.remove(&(expiry, key.clone()));
        Some(expiry)
    }

    /// Removes and returns keys that have expired at `time`, up to `bytes_max` bytes plus one key.
    pub fn take_expired(&mut self, time: u64, bytes_max: usize) -> Vec<(Bytes, u64)> {
        let mut expired = Vec::new();
        let mut bytes = 0;
        while bytes < bytes_max && self.by_time.first().is_some_and(|(expiry, _)| *expiry < time) {
            let (expiry, key) = self.by_time.pop_first().expect("queue is not empty");
            self.remove_from_key_index(&key);
            bytes += key.len() + REMOVAL_KEY_OVERHEAD_BYTES;
            expired.push((key, expiry));
        }
        expired
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_queue_evicts_the_latest_expiries() {
        const KEYS_MAX: usize = 100;
        let mut queue = ExpiryQueue::default();
        let count = 2 * KEYS_MAX as u64;
        let key = |number: u64| Bytes::from(number.to_be_bytes().to_vec());
        (0..count).rev().for_each(|number| queue.insert(key(number), number, KEYS_MAX));
        assert!(
            queue.may_have_evicted_expired_key(KEYS_MAX as u64 + 1)
                && !queue.may_have_evicted_expired_key(KEYS_MAX as u64)
        );
        assert!(queue.is_full_of_expired(count, KEYS_MAX) && !queue.is_full_of_expired(7, KEYS_MAX));
        assert_eq!(queue.take_expired(2, 1000), [(key(0), 0), (key(1), 1)]);
        assert_eq!(queue.take_expired(count, usize::MAX).len(), KEYS_MAX - 2);
        assert!(queue.may_have_keys());
        queue.forget_evictions();
        assert!(!queue.may_have_keys());
    }

    #[test]
    fn long_keys_take_more_queue_capacity() {
        let mut queue = ExpiryQueue::default();
        (0..100).for_each(|number| queue.insert(vec![number; 9 * BYTES_PER_QUEUED_KEY].into(), number.into(), 95));
        assert!(queue.is_full_of_expired(100, 95) && queue.may_have_evicted_expired_key(11));
        assert_eq!((queue.take_expired(100, usize::MAX).len(), queue.used_capacity), (10, 0));
    }

    #[test]
    fn a_key_expires_once() {
        let mut queue = ExpiryQueue::default();
        let key = Bytes::from_static(b"k");
        [5, 9, 7].into_iter().for_each(|expiry| queue.insert(key.clone(), expiry, 10));
        queue.requeue(key.clone(), 5, 10);
        assert_eq!(queue.take_expired(7, 10), []);
        assert_eq!(queue.take_expired(20, 1), [(key, 7)]);
    }
}
