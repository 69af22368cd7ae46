//! A node's cache that records, for each shard of a consistent snapshot, which store serves that shard's part of the
//! snapshot. Such a part is called a *shard view*.

use std::{collections::BTreeMap, ops::Bound, sync::Arc, time::Duration};

use matrixkv_base::{
    invariant::invariant,
    threshold::{Threshold, threshold},
    types::{Instant, KeyRange},
    wire::{ConsistentSnapshotId, ConsistentSnapshotReply},
};

/// Interval of the keep-alives sent to all stores while a consistent snapshot is being read, so that the snapshot does
/// not expire.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum number of consistent snapshots for which a node caches which store holds each shard.
const CACHED_SNAPSHOTS_MAX: Threshold<usize> = threshold!("cached-cuts", 16);

/// Which store holds each shard of a consistent snapshot: the shard's key range and the store's address, indexed by
/// start key.
#[derive(Clone, Default)]
pub(super) struct ShardViewLocations(BTreeMap<Vec<u8>, (KeyRange, String)>);

impl ShardViewLocations {
    /// Collects the snapshot's shards that the stores at `addresses` have listed in their `replies`.
    pub fn new(addresses: &[String], replies: Vec<Option<ConsistentSnapshotReply>>) -> ShardViewLocations {
        let mut shard_views = ShardViewLocations::default();
        for (address, reply) in addresses.iter().zip(replies) {
            if let Some(ConsistentSnapshotReply::ShardViewRanges(ranges)) = reply {
                shard_views.0.extend(ranges.into_iter().map(|range| (range.start.clone(), (range, address.clone()))));
            }
        }
        invariant!(
            shard_views.0.values().is_sorted_by(|(a, _), (b, _)| !a.overlaps(b)),
            "shards of a consistent snapshot overlap"
        );
        shard_views
    }

    pub fn find(&self, key: &[u8]) -> Option<&(KeyRange, String)> {
        self.0
            .range(..=key.to_vec())
            .next_back()
            .map(|(_, shard_view)| shard_view)
            .filter(|(range, _)| range.contains(key))
    }

    /// Returns the key range and store address of each of the snapshot's shards that overlaps `range`.
    pub fn overlapping(&self, range: &KeyRange) -> Vec<(KeyRange, String)> {
        let first = self.find(&range.start).map_or(&range.start, |(shard_view, _)| &shard_view.start);
        let later = self.0.range(first.clone()..).map(|(_, shard_view)| shard_view);
        later.take_while(|(shard_view, _)| shard_view.overlaps(range)).cloned().collect()
    }

    pub fn covers(&self, needed: &KeyRange) -> bool {
        let mut next = &needed.start;
        while let Some((KeyRange { end, .. }, _)) = self.find(next) {
            if end.is_empty() || !needed.end.is_empty() && *end >= needed.end {
                return true;
            }
            next = end;
        }
        false
    }
}

/// A cache entry for a consistent snapshot that this node has recently read.
struct CachedSnapshot {
    shard_views: Arc<ShardViewLocations>,
    /// When the stores last received a keep-alive for the snapshot.
    last_keep_alive: Instant,
    /// The number of scans on this node that share the snapshot.
    reader_count: usize,
}

/// Caches which store holds each shard, for the consistent snapshots that this node has recently read.
#[derive(Default)]
pub(super) struct ConsistentSnapshotCache(BTreeMap<ConsistentSnapshotId, CachedSnapshot>);

impl ConsistentSnapshotCache {
    /// Returns the entry for a snapshot, creating it if needed. A full cache evicts the snapshot with the oldest
    /// keep-alive.
    fn entry(&mut self, snapshot: ConsistentSnapshotId, now: Instant) -> &mut CachedSnapshot {
        if self.0.len() >= CACHED_SNAPSHOTS_MAX.get()
            && !self.0.contains_key(&snapshot)
            && let Some((&oldest, _)) = self.0.iter().min_by_key(|(_, cached)| cached.last_keep_alive)
        {
            self.0.remove(&oldest);
        }
        assert!(self.0.len() <= CACHED_SNAPSHOTS_MAX.get(), "consistent snapshot cache exceeds its limit");
        self.0.entry(snapshot).or_insert_with(|| CachedSnapshot {
            shard_views: Arc::default(),
            last_keep_alive: now,
            reader_count: 0,
        })
    }

    /// Caches the locations of a snapshot's shards, which the stores have just reported.
    pub fn insert(
        &mut self,
        snapshot: ConsistentSnapshotId,
        shard_views: ShardViewLocations,
        now: Instant,
    ) -> Arc<ShardViewLocations> {
        let cached = self.entry(snapshot, now);
        cached.shard_views = Arc::new(shard_views);
        cached.last_keep_alive = now;
        cached.shard_views.clone()
    }

    /// Registers a scan as a reader of a snapshot that several scans share, and caches the locations of the shards that
    /// this scan needs. The scan must call [`Self::remove_reader`] afterwards.
    pub fn add_reader(&mut self, snapshot: ConsistentSnapshotId, shard_views: Vec<(KeyRange, String)>, now: Instant) {
        let cached = self.entry(snapshot, now);
        cached.reader_count += 1;
        Arc::make_mut(&mut cached.shard_views)
            .0
            .extend(shard_views.into_iter().map(|shard_view| (shard_view.0.start.clone(), shard_view)));
    }

    /// Unregisters a scan from a shared snapshot, and removes the snapshot from the cache after its last scan. Shared
    /// snapshots are so frequent that they would otherwise evict all others.
    pub fn remove_reader(&mut self, snapshot: ConsistentSnapshotId) {
        match self.0.get_mut(&snapshot) {
            Some(cached) if cached.reader_count > 1 => cached.reader_count -= 1,
            _ => self.remove(snapshot),
        }
    }

    pub fn remove(&mut self, snapshot: ConsistentSnapshotId) {
        self.0.remove(&snapshot);
    }

    /// Returns the start key of the last shard in `range` whose location this node has cached for `snapshot`. Returns
    /// the start of `range` if no such shard starts inside it.
    pub fn last_shard_boundary_in(&self, snapshot: ConsistentSnapshotId, range: &KeyRange) -> Vec<u8> {
        let end = if range.end.is_empty() { Bound::Unbounded } else { Bound::Excluded(&range.end) };
        let last = self
            .0
            .get(&snapshot)
            .and_then(|cached| cached.shard_views.0.range::<Vec<u8>, _>((Bound::Unbounded, end)).next_back());
        last.map_or(&range.start, |(start, _)| start.max(&range.start)).clone()
    }

    /// Looks up which store serves `key` in `snapshot`. Returns that store's address, and whether the caller must now
    /// send a keep-alive for the snapshot to all stores. If it must, the keep-alive is recorded as sent.
    pub fn record_key_read(
        &mut self,
        snapshot: ConsistentSnapshotId,
        key: &[u8],
        now: Instant,
    ) -> Option<(String, bool)> {
        let CachedSnapshot { shard_views, last_keep_alive, .. } = self.0.get_mut(&snapshot)?;
        let needs_keep_alive = now.since(*last_keep_alive) >= KEEP_ALIVE_INTERVAL;
        if needs_keep_alive {
            *last_keep_alive = now;
        }
        Some((shard_views.find(key)?.1.clone(), needs_keep_alive))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reading_a_snapshot_sends_one_keep_alive_and_prevents_eviction() {
        let shard_views = || {
            ShardViewLocations::new(
                &["a".into()],
                vec![Some(ConsistentSnapshotReply::ShardViewRanges(vec![KeyRange::default()]))],
            )
        };
        let mut cache = ConsistentSnapshotCache::default();
        for id in 1..=CACHED_SNAPSHOTS_MAX.get() as u64 {
            cache.insert(ConsistentSnapshotId(id), shard_views(), Instant::default());
        }
        let now = Instant::default() + KEEP_ALIVE_INTERVAL;
        assert_eq!(cache.record_key_read(ConsistentSnapshotId(1), b"k", now), Some(("a".into(), true)));
        cache.insert(ConsistentSnapshotId(100), shard_views(), now);
        assert_eq!(cache.record_key_read(ConsistentSnapshotId(1), b"k", now), Some(("a".into(), false)));
        assert_eq!(cache.record_key_read(ConsistentSnapshotId(2), b"k", now), None);
    }
}
