//! Maps the key space to shards, given a mix of current and stale shard descriptors.

use std::collections::BTreeMap;

use super::{KeyRange, Shard, ShardId};

/// Returns the newest descriptor of each shard, sorted by shard id.
pub fn newest_descriptors<'a>(all: impl IntoIterator<Item = &'a Shard>) -> Vec<&'a Shard> {
    let mut newest: BTreeMap<ShardId, &Shard> = BTreeMap::new();
    for shard in all {
        let known = newest.entry(shard.id).or_insert(shard);
        if known.epoch.is_older_than(shard.epoch) {
            *known = shard;
        }
    }
    newest.into_values().collect()
}

/// A partition of the key space into non-overlapping shards, and the gaps between them.
#[derive(Debug)]
pub struct KeySpaceLayout {
    /// The shard descriptors, sorted by key range. If a descriptor predates a split, its range is shortened to end
    /// where the first shard that was split off from it begins.
    pub shards: Vec<Shard>,
    /// The key ranges that belong to none of the known shards, in ascending order.
    pub gaps: Vec<KeyRange>,
}

impl KeySpaceLayout {
    /// Builds a layout from shard descriptors. Where two overlap, the one with the higher version owns the keys, since
    /// it was derived from the other.
    pub fn new<'a>(all: impl IntoIterator<Item = &'a Shard>) -> KeySpaceLayout {
        let mut all = newest_descriptors(all);
        all.sort_by_key(|shard| std::cmp::Reverse(shard.epoch.version));
        let mut placed: BTreeMap<&[u8], Shard> = BTreeMap::new();
        for shard in all {
            let start = &shard.range.start[..];
            if placed.range(..=start).next_back().is_some_and(|(_, before)| before.range.contains(start)) {
                continue;
            }
            let next = placed.range(start..).next().map(|(next, _)| *next).filter(|next| shard.range.contains(next));
            let range = KeyRange { start: start.to_vec(), end: next.unwrap_or(&shard.range.end).to_vec() };
            placed.insert(start, Shard { range, ..shard.clone() });
        }
        let shards: Vec<_> = placed.into_values().collect();
        let gaps = KeyRange::all().subtract(shards.iter().map(|shard| shard.range.clone()).collect());
        KeySpaceLayout { shards, gaps }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Epoch;

    fn range(start: &str, end: &str) -> KeyRange {
        KeyRange { start: start.into(), end: end.into() }
    }

    fn shard(id: u64, start: &str, end: &str, version: u64) -> Shard {
        Shard { id: ShardId(id), range: range(start, end), epoch: Epoch { conf_ver: 1, version }, peers: Vec::new() }
    }

    #[test]
    fn an_old_descriptor_loses_the_keys_of_newer_ones() {
        let layout = KeySpaceLayout::new(&[shard(1, "", "", 1), shard(2, "m", "", 2), shard(2, "m", "p", 3)]);
        assert_eq!(layout.shards, [shard(1, "", "m", 1), shard(2, "m", "p", 3)]);
        assert_eq!(layout.gaps, [range("p", "")]);
    }

    #[test]
    fn shard_recovered_from_quorum_loss_replaces_covered_shards() {
        let recovered = shard(1, "", "", 1 << 32);
        let layout = KeySpaceLayout::new([&shard(2, "m", "", 2), &recovered]);
        assert_eq!((layout.shards, layout.gaps), (vec![recovered], vec![]));
    }
}
