//! An index that finds the watchers of a key without scanning all watchers.
//!
//! Each range is indexed by the longest prefix that all its keys share. The ranges that contain a key are therefore
//! found under the prefixes of that key.

use std::{
    collections::BTreeMap,
    ops::Bound::{Excluded, Unbounded},
};

use super::KeyRange;

/// All watchers that watch the same key range.
pub struct WatchedRange<W> {
    /// The watched key range.
    pub range: KeyRange,
    /// The watchers of the range, by their numeric ids.
    pub watchers: BTreeMap<u64, W>,
}

/// An index of watchers by the key ranges that they watch.
pub struct RangeIndex<W> {
    /// The watched ranges, by the longest prefix that all keys of a range share.
    by_common_prefix: BTreeMap<Vec<u8>, Vec<WatchedRange<W>>>,
    /// The number of prefixes of each length in `by_common_prefix`, so that a lookup only tries prefix lengths that
    /// exist.
    prefix_counts_by_length: BTreeMap<usize, usize>,
}

impl<W> Default for RangeIndex<W> {
    fn default() -> Self {
        RangeIndex { by_common_prefix: BTreeMap::new(), prefix_counts_by_length: BTreeMap::new() }
    }
}

impl<W> RangeIndex<W> {
    /// Adds a watcher. `watcher_id` must be unique among the watchers of `range`.
    pub fn insert(&mut self, range: &KeyRange, watcher_id: u64, watcher: W) {
        let prefix = common_prefix(range);
        let watched_ranges = self.by_common_prefix.entry(prefix.to_vec()).or_insert_with(|| {
            *self.prefix_counts_by_length.entry(prefix.len()).or_default() += 1;
            Vec::with_capacity(1)
        });
        match watched_ranges.iter_mut().find(|watched| watched.range == *range) {
            Some(watched) => drop(watched.watchers.insert(watcher_id, watcher)),
            None => {
                watched_ranges.push(WatchedRange { range: range.clone(), watchers: [(watcher_id, watcher)].into() })
            }
        }
    }

    /// Removes a watcher, which must have been inserted before.
    pub fn remove(&mut self, range: &KeyRange, watcher_id: u64) {
        let prefix = common_prefix(range);
        let watched_ranges = self.by_common_prefix.get_mut(prefix).expect("watcher is not in the index");
        let index =
            watched_ranges.iter().position(|watched| watched.range == *range).expect("watcher is not in the index");
        watched_ranges[index].watchers.remove(&watcher_id);
        if watched_ranges[index].watchers.is_empty() {
            watched_ranges.swap_remove(index);
        }
        if watched_ranges.is_empty() {
            self.by_common_prefix.remove(prefix);
            self.prefix_counts_by_length.entry(prefix.len()).and_modify(|count| *count -= 1);
            self.prefix_counts_by_length.retain(|_, count| *count > 0);
        }
    }

    /// Returns the watched ranges that overlap `range`, each with its watchers.
    pub fn overlapping<'a>(&'a self, range: &'a KeyRange) -> impl Iterator<Item = &'a WatchedRange<W>> {
        let KeyRange { start, end } = range;
        let prefixes = self
            .prefix_counts_by_length
            .range(..=start.len())
            .filter_map(|(length, _)| self.by_common_prefix.get(&start[..*length]));
        let end = if end.is_empty() { Unbounded } else { Excluded(&end[..]) };
        let inside = self
            .by_common_prefix
            .range::<[u8], _>((Excluded(&start[..]), end))
            .map(|(_, watched_ranges)| watched_ranges);
        prefixes.chain(inside).flatten().filter(|watched| watched.range.overlaps(range))
    }

    /// Returns all watchers whose ranges overlap `range`.
    pub fn watchers<'a>(&'a self, range: &'a KeyRange) -> impl Iterator<Item = &'a W> {
        self.overlapping(range).flat_map(|watched| watched.watchers.values())
    }
}

/// Returns the longest prefix that all keys in `range` share.
fn common_prefix(range: &KeyRange) -> &[u8] {
    let shared = range.start.iter().zip(&range.end).take_while(|(one, other)| one == other).count();
    // The range of all keys with the prefix `ab` is `[ab, ac)`. Its bounds share only `a`, so also try a prefix that is
    // one byte longer.
    let longer = range.start.get(..=shared).filter(|prefix| KeyRange::of_prefix(prefix).covers(range));
    longer.unwrap_or(&range.start[..shared])
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*, sample::select};

    use super::*;

    fn any_range() -> impl Strategy<Value = KeyRange> {
        let key = || vec(select(&[0, 1, 2, 255][..]), 0..4);
        let range = (key(), key()).prop_map(|(start, end)| KeyRange { start, end });
        range.prop_filter("empty", |range| range.end.is_empty() || range.start < range.end)
    }

    proptest! {
        #[test]
        fn exactly_the_overlapping_watchers_are_found(ranges in vec((any_range(), any::<bool>()), 0..20), query in any_range()) {
            let mut index = RangeIndex::default();
            let numbered = || (0..).zip(&ranges);
            numbered().for_each(|(number, (range, _))| index.insert(range, number, number));
            numbered().filter(|(_, (_, stays))| !stays).for_each(|(number, (range, _))| index.remove(range, number));
            let mut found: Vec<_> = index.watchers(&query).copied().collect();
            found.sort_unstable();
            let expected = numbered().filter(|(_, (range, stays))| *stays && range.overlaps(&query));
            prop_assert_eq!(found, expected.map(|(number, _)| number).collect::<Vec<_>>());
        }
    }

    #[test]
    fn key_and_prefix_ranges_are_indexed_under_their_full_prefix() {
        assert_eq!(common_prefix(&KeyRange::of_prefix(b"jobs/")), b"jobs/");
        assert_eq!(common_prefix(&KeyRange { start: b"job".into(), end: b"job\0".into() }), b"job");
    }
}
