//! An index of the key ranges that replicas hold.
//!
//! Invariant: ranges never overlap (asserted).

use std::{collections::BTreeMap, ops::Bound};

use crate::{
    store::by_shard::ShardMap,
    types::{KeyRange, ShardId},
};

/// The non-overlapping key ranges of a store's replicas, indexed by start key and by shard.
#[derive(Default)]
pub struct ReplicaRangeIndex {
    by_start: BTreeMap<Vec<u8>, (KeyRange, ShardId)>,
    by_shard: ShardMap<KeyRange>,
}

impl ReplicaRangeIndex {
    /// Sets the range of `shard`, replacing its previous one. Panics if `range` overlaps another shard.
    pub fn set(&mut self, shard: ShardId, range: &KeyRange) {
        self.remove(shard);
        if let Some(other) = self.overlapping(range).next() {
            panic!("{shard} {range:?} overlaps {other}");
        }
        self.by_start.insert(range.start.clone(), (range.clone(), shard));
        self.by_shard.insert(shard, range.clone());
    }

    /// Removes the range of `shard` and returns it.
    pub fn remove(&mut self, shard: ShardId) -> Option<KeyRange> {
        self.by_shard.remove(shard).inspect(|range| drop(self.by_start.remove(&range.start)))
    }

    /// Returns the range of `shard`.
    pub fn get(&self, shard: ShardId) -> Option<&KeyRange> {
        self.by_shard.get(shard)
    }

    /// Returns the shards that overlap `range`, in key order.
    pub fn overlapping<'a>(&'a self, range: &'a KeyRange) -> impl Iterator<Item = ShardId> + 'a {
        self.overlapping_ranges(range).map(|(_, shard)| *shard)
    }

    /// Returns the ranges that overlap `range`, each with its shard, in key order.
    pub fn overlapping_ranges<'a>(&'a self, range: &'a KeyRange) -> impl Iterator<Item = &'a (KeyRange, ShardId)> + 'a {
        let before = self.by_start.range::<[u8], _>((Bound::Unbounded, Bound::Excluded(&range.start[..]))).next_back();
        let from = self.by_start.range::<[u8], _>((Bound::Included(&range.start[..]), Bound::Unbounded));
        let from = from.take_while(|(start, _)| range.end.is_empty() || **start < range.end);
        before.into_iter().chain(from).map(|(_, held)| held).filter(|(held, _)| held.overlaps(range))
    }

    /// Returns the shard whose range contains `key`.
    #[cfg(test)]
    pub fn find(&self, key: &[u8]) -> Option<ShardId> {
        let (_, (range, shard)) =
            self.by_start.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back()?;
        range.contains(key).then_some(*shard)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(start: &str, end: &str) -> KeyRange {
        KeyRange { start: start.into(), end: end.into() }
    }

    #[test]
    fn lookups_follow_range_updates() {
        let mut ranges = ReplicaRangeIndex::default();
        ranges.set(ShardId(1), &range("", "m"));
        ranges.set(ShardId(2), &range("p", ""));
        assert_eq!(ranges.find(b"a"), Some(ShardId(1)));
        assert_eq!(ranges.find(b"m"), None);
        assert_eq!(ranges.find(b"z"), Some(ShardId(2)));
        assert_eq!(ranges.overlapping(&range("l", "q")).collect::<Vec<_>>(), [ShardId(1), ShardId(2)]);
        assert_eq!(ranges.overlapping(&range("m", "p")).count(), 0);
        ranges.set(ShardId(1), &range("", "c"));
        assert_eq!(ranges.find(b"d"), None);
        ranges.remove(ShardId(2));
        assert_eq!(ranges.overlapping(&KeyRange::all()).collect::<Vec<_>>(), [ShardId(1)]);
    }

    #[test]
    #[should_panic(expected = "overlaps")]
    fn overlapping_ranges_panic() {
        let mut ranges = ReplicaRangeIndex::default();
        ranges.set(ShardId(1), &range("", "m"));
        ranges.set(ShardId(2), &range("l", ""));
    }
}
