//! Finds the key ranges in which a restore from volume snapshots may lose a write, although the write was acknowledged
//! before the oldest of those snapshots was taken.
//!
//! Such a write was stored on a quorum of the shard's voters. The volume snapshot of each of these voters still
//! contains it, unless the replica was destroyed before the snapshot. If a majority of the voters in the shard's newest
//! descriptor still holds the keys, the most up-to-date log therefore contains the write. A replica that missed a split
//! counts towards that majority too, because its store has acknowledged nothing in the new shard.

use std::collections::BTreeMap;

use crate::{
    types::{KeyRange, KeySpaceLayout, StoreId},
    wire::{RestoreLoss, RestoreReport},
};

/// Returns the key ranges that may lose writes in a restore from these data directories. The ranges are sorted, and
/// adjacent ones are merged.
pub(super) fn find_losses(reports: &[&RestoreReport]) -> Vec<RestoreLoss> {
    let held: BTreeMap<StoreId, ReplicaRanges> =
        reports.iter().map(|report| (report.store.id, ReplicaRanges::new(report))).collect();
    let KeySpaceLayout { shards, gaps } = KeySpaceLayout::new(reports.iter().flat_map(|report| &report.replicas));
    let mut losses = Vec::new();
    for shard in shards {
        let with_keys = shard.voters().filter_map(|peer| held.get(&peer.store)?.overlapping(&shard.range));
        if 2 * with_keys.count() <= shard.voters().count() {
            losses.push(RestoreLoss { range: shard.range, is_entirely_lost: false });
        }
    }
    for range in gaps {
        // This range was split off into a shard of which no restored data directory has a replica. Replicas of the
        // original shard that missed the split still have the range's keys. Check whether they form a majority of that
        // shard's voters.
        let unsplit = reports.iter().flat_map(|report| &report.replicas).filter(|old| old.range.covers(&range));
        let Some(old) = unsplit.max_by_key(|old| (old.epoch.version, old.epoch.conf_ver)) else {
            losses.push(RestoreLoss { range, is_entirely_lost: true });
            continue;
        };
        let with_keys = old.voters().filter_map(|peer| held.get(&peer.store)?.overlapping(&range));
        if 2 * with_keys.filter(|keys| keys.covers(&range)).count() <= old.voters().count() {
            losses.push(RestoreLoss { range, is_entirely_lost: false });
        }
    }
    losses.sort_by(|a, b| a.range.start.cmp(&b.range.start));
    losses.dedup_by(|next, last| {
        let is_joined = last.range.end == next.range.start && last.is_entirely_lost == next.is_entirely_lost;
        if is_joined {
            last.range.end = next.range.end.clone();
        }
        is_joined
    });
    losses
}

/// The key ranges of one store's replicas, sorted. They never overlap.
struct ReplicaRanges<'a>(Vec<&'a KeyRange>);

impl<'a> ReplicaRanges<'a> {
    fn new(report: &'a RestoreReport) -> ReplicaRanges<'a> {
        let mut ranges: Vec<_> = report.replicas.iter().map(|shard| &shard.range).collect();
        ranges.sort_by(|a, b| a.start.cmp(&b.start));
        ReplicaRanges(ranges)
    }

    /// Returns the first of these ranges, in key order, that overlaps `range`.
    fn overlapping(&self, range: &KeyRange) -> Option<&'a KeyRange> {
        let first = self.0.partition_point(|held| !held.end.is_empty() && held.end <= range.start);
        self.0.get(first).copied().filter(|held| held.overlaps(range))
    }
}
