//! The contents of keys that were read or written lately, so that a get, or the compare of an update, reads no row.
//!
//! Invariant: each key here has had these contents from its `mod_revision` up to the end of the [tail](super::log::Tail).
//! The tail owns the cache and shows it each row of the log, so a gap in the log drops both
//! (test `a_cached_key_does_not_hide_a_write_on_another_node`).

use std::{collections::BTreeMap, ops::Bound};

use bytes::Bytes;
use matrixkv_base::probe::probe;

use super::batch::Batch;
use crate::format::proto::KeyValue;

/// The memory of an entry beside its key and value: its share of the tree, and the heads of its allocations.
const OVERHEAD: usize = 256;
/// No entry takes more than the cache's size divided by this, so one large value does not evict all others.
const ENTRIES_MIN: usize = 8;

#[derive(Default)]
pub(crate) struct KeyCache {
    /// The contents lack their keys.
    keys: BTreeMap<Bytes, KeyValue>,
    bytes: usize,
    /// The key that was evicted last. Eviction goes round in the order of the keys, so a hit needs no bookkeeping.
    hand: Bytes,
}

fn bytes_of(kv: &KeyValue) -> usize {
    kv.key.len() + kv.value.len() + OVERHEAD
}

impl KeyCache {
    pub fn get(&self, key: &[u8]) -> Option<&KeyValue> {
        self.keys.get(key)
    }

    /// Follows the next row of the log.
    pub fn follow(&mut self, batch: &Batch, bytes_max: usize) {
        // The events of staged parts are not in the row.
        if !batch.row.parts.is_empty() {
            *self = KeyCache::default();
        }
        for event in &batch.row.events {
            match event.after() {
                Some(kv) => self.insert(kv, bytes_max),
                None => self.remove(&event.subject().key),
            }
        }
    }

    /// Takes the contents that a key has at the end of the tail.
    pub fn insert(&mut self, kv: &KeyValue, bytes_max: usize) {
        if bytes_of(kv) > bytes_max / ENTRIES_MIN {
            return self.remove(&kv.key);
        }
        // A slice would keep the whole buffer that it came in.
        let (key, value) = (Bytes::copy_from_slice(&kv.key), Bytes::copy_from_slice(&kv.value));
        self.bytes += bytes_of(kv);
        let replaced = self.keys.insert(key, KeyValue { key: Bytes::new(), value, ..*kv });
        self.bytes -= replaced.map_or(0, |replaced| kv.key.len() + bytes_of(&replaced));
        while self.bytes > bytes_max {
            probe!(Etcd, "a key of an etcd keyspace is evicted from its node's cache");
            let next = self.keys.range::<[u8], _>((Bound::Excluded(&self.hand[..]), Bound::Unbounded));
            self.hand = next.chain(&self.keys).next().expect("the bytes are theirs").0.clone();
            self.remove(&self.hand.clone());
        }
    }

    fn remove(&mut self, key: &[u8]) {
        self.bytes -= self.keys.remove(key).map_or(0, |removed| key.len() + bytes_of(&removed));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cache_stays_within_its_size_and_forgets_a_key_that_grows_too_large() {
        let kv =
            |key: u8, bytes| KeyValue { key: vec![key].into(), value: vec![0; bytes].into(), ..KeyValue::default() };
        let (mut cache, bytes_max) = (KeyCache::default(), 10 * bytes_of(&kv(0, 100)));
        (0..=255).chain(0..=255).for_each(|key| cache.insert(&kv(key, 100), bytes_max));
        assert_eq!((cache.keys.len(), cache.bytes), (10, bytes_max));
        let kept = cache.keys.first_key_value().unwrap().0[0];
        cache.insert(&kv(kept, 1000), bytes_max);
        assert_eq!((cache.get(&[kept]), cache.bytes), (None, bytes_max / 10 * 9));
    }
}
