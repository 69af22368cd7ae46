//! Finds the keys that may lack a write which was acknowledged before the oldest snapshot.
//!
//! A majority of the shard's voters had such a write, and each of their snapshots still has it, unless the replica was
//! destroyed before. So the latest log has the write if most voters of the newest descriptor still have these keys. A
//! replica that has missed a split counts, since its store has acknowledged nothing in the new shard.

use std::collections::BTreeMap;

use crate::{
    types::{KeyRange, Layout, StoreId},
    wire::{RestoreLoss, RestoreReport},
};

/// The losses of a restore from these folders, ascending, with neighbours joined.
pub(super) fn losses(reports: &[&RestoreReport]) -> Vec<RestoreLoss> {
    let held: BTreeMap<StoreId, HeldKeys> =
        reports.iter().map(|report| (report.store.id, HeldKeys::new(report))).collect();
    let Layout { shards, gaps } = Layout::new(reports.iter().flat_map(|report| &report.replicas));
    let mut losses = Vec::new();
    for shard in shards {
        let with_keys = shard.voters().filter_map(|peer| held.get(&peer.store)?.overlapping(&shard.range));
        if 2 * with_keys.count() <= shard.voters().count() {
            losses.push(RestoreLoss { range: shard.range, is_empty: false });
        }
    }
    for range in gaps {
        // No folder has the shard that was split off with these keys, so the replicas from before the split count.
        let unsplit = reports.iter().flat_map(|report| &report.replicas).filter(|old| old.range.covers(&range));
        let Some(old) = unsplit.max_by_key(|old| (old.epoch.version, old.epoch.conf_ver)) else {
            losses.push(RestoreLoss { range, is_empty: true });
            continue;
        };
        let with_keys = old.voters().filter_map(|peer| held.get(&peer.store)?.overlapping(&range));
        if 2 * with_keys.filter(|keys| keys.covers(&range)).count() <= old.voters().count() {
            losses.push(RestoreLoss { range, is_empty: false });
        }
    }
    losses.sort_by(|a, b| a.range.start.cmp(&b.range.start));
    losses.dedup_by(|next, last| {
        let is_joined = last.range.end == next.range.start && last.is_empty == next.is_empty;
        if is_joined {
            last.range.end = next.range.end.clone();
        }
        is_joined
    });
    losses
}

/// The ranges of one store's replicas, ascending. They never overlap.
struct HeldKeys<'a>(Vec<&'a KeyRange>);

impl<'a> HeldKeys<'a> {
    fn new(report: &'a RestoreReport) -> HeldKeys<'a> {
        let mut ranges: Vec<_> = report.replicas.iter().map(|shard| &shard.range).collect();
        ranges.sort_by(|a, b| a.start.cmp(&b.start));
        HeldKeys(ranges)
    }

    /// The first range that has some of these keys.
    fn overlapping(&self, range: &KeyRange) -> Option<&'a KeyRange> {
        let first = self.0.partition_point(|held| !held.end.is_empty() && held.end <= range.start);
        self.0.get(first).copied().filter(|held| held.overlaps(range))
    }
}
