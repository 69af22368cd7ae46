//! Caches the contents of recently read or written keys, so that a get, or the compare of an update, needs no read from
//! the cluster.
//!
//! Invariant: no cached key has changed between its `mod_revision` and the last revision in the node's [cache of recent
//! commits](super::log::LogTail). That cache owns this one and applies each commit to it, so both are discarded if a
//! commit is missed (test `a_cached_key_does_not_hide_a_write_on_another_node`).

use std::{collections::BTreeMap, ops::Bound};

use bytes::Bytes;
use matrixkv_base::probe::probe;

use super::batch::LogBatch;
use crate::format::proto::KeyValue;

/// The memory of an entry in addition to its key and value: its share of the B-tree, and the allocation headers.
const ENTRY_OVERHEAD_BYTES: usize = 256;
/// An entry may take at most the cache size divided by this number, so that one large value cannot evict all others.
const CACHE_TO_ENTRY_SIZE_RATIO: usize = 8;

#[derive(Default)]
pub(crate) struct KeyCache {
    /// The cached contents by key. The `key` field of each value is left empty.
    keys: BTreeMap<Bytes, KeyValue>,
    bytes: usize,
    /// The last evicted key. Eviction cycles through the keys in order, so a cache hit needs no bookkeeping.
    eviction_cursor: Bytes,
}

fn cache_entry_bytes(kv: &KeyValue) -> usize {
    kv.key.len() + kv.value.len() + ENTRY_OVERHEAD_BYTES
}

impl KeyCache {
    pub fn get(&self, key: &[u8]) -> Option<&KeyValue> {
        self.keys.get(key)
    }

    /// Updates the cached keys with the events in `batch`, which must be the next row of the keyspace's event log.
    pub fn apply_batch(&mut self, batch: &LogBatch, bytes_max: usize) {
        // The events of a large commit are stored in separate part rows, which this method does not read. Any cached
        // key may therefore have changed, so clear the cache.
        if !batch.row.parts.is_empty() {
            *self = KeyCache::default();
        }
        for event in &batch.row.events {
            match event.new_contents() {
                Some(kv) => self.insert(kv, bytes_max),
                None => self.remove(&event.key_value().key),
            }
        }
    }

    /// Caches `kv`, which must be the contents of its key as of the newest log row that this node has cached.
    pub fn insert(&mut self, kv: &KeyValue, bytes_max: usize) {
        if cache_entry_bytes(kv) > bytes_max / CACHE_TO_ENTRY_SIZE_RATIO {
            return self.remove(&kv.key);
        }
        // Copy the key and the value, because a slice would keep its whole source buffer alive.
        let key = Bytes::copy_from_slice(&kv.key);
        let value = Bytes::copy_from_slice(&kv.value);
        self.bytes += cache_entry_bytes(kv);
        let replaced = self.keys.insert(key, KeyValue { key: Bytes::new(), value, ..*kv });
        self.bytes -= replaced.map_or(0, |replaced| kv.key.len() + cache_entry_bytes(&replaced));
        while self.bytes > bytes_max {
            probe!(Etcd, "a key of an etcd keyspace is evicted from its node's cache");
            let next = self.keys.range::<[u8], _>((Bound::Excluded(&self.eviction_cursor[..]), Bound::Unbounded));
            self.eviction_cursor =
                next.chain(&self.keys).next().expect("a cache with a non-zero size has entries").0.clone();
            self.remove(&self.eviction_cursor.clone());
        }
    }

    fn remove(&mut self, key: &[u8]) {
        self.bytes -= self.keys.remove(key).map_or(0, |removed| key.len() + cache_entry_bytes(&removed));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cache_respects_its_limit_and_drops_oversized_keys() {
        let kv =
            |key: u8, bytes| KeyValue { key: vec![key].into(), value: vec![0; bytes].into(), ..KeyValue::default() };
        let mut cache = KeyCache::default();
        let bytes_max = 10 * cache_entry_bytes(&kv(0, 100));
        (0..=255).chain(0..=255).for_each(|key| cache.insert(&kv(key, 100), bytes_max));
        assert_eq!((cache.keys.len(), cache.bytes), (10, bytes_max));
        let kept = cache.keys.first_key_value().unwrap().0[0];
        cache.insert(&kv(kept, 1000), bytes_max);
        assert_eq!((cache.get(&[kept]), cache.bytes), (None, bytes_max / 10 * 9));
    }
}
