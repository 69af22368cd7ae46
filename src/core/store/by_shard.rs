//! A map from shard id to per-replica state, stored as sorted vectors. A write looks up its shard dozens of times, and
//! a B-tree lookup would take a cache miss at each level. Here the ids are contiguous in memory.
//!
//! An insertion shifts the later entries, so values should be small or boxed. New shards have the highest ids, and are
//! usually appended.

use crate::types::ShardId;

/// A map keyed by shard id, which iterates in ascending order.
pub struct ShardMap<T> {
    ids: Vec<ShardId>,
    values: Vec<T>,
}

impl<T> Default for ShardMap<T> {
    fn default() -> Self {
        ShardMap { ids: Vec::new(), values: Vec::new() }
    }
}

impl<T> ShardMap<T> {
    pub fn len(&self) -> usize {
        self.ids.len()
    }

    #[inline]
    pub fn get(&self, shard: ShardId) -> Option<&T> {
        self.ids.binary_search(&shard).ok().map(|at| &self.values[at])
    }

    #[inline]
    pub fn get_mut(&mut self, shard: ShardId) -> Option<&mut T> {
        self.ids.binary_search(&shard).ok().map(|at| &mut self.values[at])
    }

    /// Inserts `value`, and returns the shard's previous value if there was one.
    pub fn insert(&mut self, shard: ShardId, value: T) -> Option<T> {
        match self.ids.binary_search(&shard) {
            Ok(at) => return Some(std::mem::replace(&mut self.values[at], value)),
            Err(at) => (self.ids.insert(at, shard), self.values.insert(at, value)),
        };
        None
    }

    pub fn remove(&mut self, shard: ShardId) -> Option<T> {
        let at = self.ids.binary_search(&shard).ok()?;
        self.ids.remove(at);
        Some(self.values.remove(at))
    }

    pub fn iter(&self) -> impl Iterator<Item = (ShardId, &T)> {
        self.ids.iter().copied().zip(&self.values)
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = (ShardId, &mut T)> {
        self.ids.iter().copied().zip(&mut self.values)
    }
}
