//! *Deferred* rows are rows of [`Table::Data`](crate::engine::Table::Data) that have been flushed, but not yet merged
//! into the B-tree. In a large tree, every row of a flush would dirty a different page. So a flush saves its rows
//! sequentially as a sorted *run*, and moves only one *slice* of all deferred rows into the tree. A slice consists of
//! adjacent keys, which share pages.
//!
//! Successive slices *sweep* the key space. A sweep moves all rows that were deferred when it began. It never returns
//! to a range that it has already swept, because only a few rows have been deferred there since, and each would dirty
//! its own page.
//!
//! In memory, a row stays in its run, which all versions of the tree share. A flush copies no rows, and only builds a
//! new list of their positions in the runs.
//!
//! Invariant: a deferred row is at least as new as the row with the same key in the B-tree (test
//! `a_commit_is_atomic_and_durable`).

use std::{cmp::Reverse, ops::Range, sync::Arc};

use bytes::{Buf, BufMut, Bytes};
use xxhash_rust::xxh3::xxh3_64;

use crate::{
    engine::{key::Key, numbers::FlushNumber},
    probe::probe,
    threshold::{Threshold, threshold},
};

/// A key range given by its first and last key, both inclusive. It describes the keys of a [`RowsToMergeIntoTree`], the
/// rows that one flush merges from the sorted runs into the B-tree. If those rows wrap around the end of the key space,
/// they have two such ranges.
pub type InclusiveKeyRange = (Key, Key);

/// The value length that marks a deletion.
const DELETION_MARKER_LENGTH: u32 = u32::MAX;
/// The sparse index over the rows in the sorted runs holds one key for every this many rows. A search starts in that
/// index, which is small enough to stay in the CPU cache.
const ROWS_PER_SPARSE_INDEX_KEY: Threshold<usize> = threshold!("fence-rows", 32);

/// A row that has been flushed to a sorted run, but not yet merged into the B-tree.
#[derive(Clone, Copy, PartialEq)]
pub struct DeferredRow<'a> {
    pub key: &'a [u8],
    /// The value in the form that redb will store, or `None` for a deletion.
    pub value: Option<&'a [u8]>,
    /// The number of the flush that wrote the row.
    pub flush_number: FlushNumber,
}

impl<'a> DeferredRow<'a> {
    /// Decodes the row at the start of `bytes`, and advances past it. Returns `None` if the row is incomplete.
    pub fn decode(bytes: &mut &'a [u8]) -> Option<DeferredRow<'a>> {
        let flush_number = FlushNumber(bytes.try_get_u64_le().ok()?);
        let key = bytes.try_get_u32_le().ok()?;
        let value = bytes.try_get_u32_le().ok()?;
        let key = bytes.split_off(..key as usize)?;
        let value = if value == DELETION_MARKER_LENGTH { None } else { Some(bytes.split_off(..value as usize)?) };
        Some(DeferredRow { key, value, flush_number })
    }

    /// Returns the encoded size of the row in bytes.
    pub fn bytes(&self) -> usize {
        size_of::<u64>() + 2 * size_of::<u32>() + self.key.len() + self.value.map_or(0, <[u8]>::len)
    }
}

/// A sorted run: the rows of one flush, encoded consecutively in ascending key order. [`DeferredRow::decode`] decodes
/// them.
#[derive(Default)]
pub struct SortedRun {
    flush_number: FlushNumber,
    encoded_rows: Vec<u8>,
    /// The offset of every [`ROWS_PER_SPARSE_INDEX_KEY`]-th row, for binary search.
    sampled_row_offsets: Vec<u32>,
}

impl SortedRun {
    pub fn new<'a>(flush_number: FlushNumber, rows: impl Iterator<Item = (&'a [u8], Option<&'a [u8]>)>) -> SortedRun {
        let mut bytes = Vec::new();
        for (key, value) in rows {
            bytes.put_u64_le(flush_number.0);
            bytes.put_u32_le(key.len() as u32);
            bytes.put_u32_le(value.map_or(DELETION_MARKER_LENGTH, |value| value.len() as u32));
            bytes.put_slice(key);
            bytes.put_slice(value.unwrap_or_default());
        }
        SortedRun::from_bytes(flush_number, bytes)
    }

    fn from_bytes(flush_number: FlushNumber, mut bytes: Vec<u8>) -> SortedRun {
        bytes.shrink_to_fit();
        let run = SortedRun { flush_number, encoded_rows: bytes, sampled_row_offsets: Vec::new() };
        SortedRun {
            sampled_row_offsets: run
                .rows()
                .step_by(ROWS_PER_SPARSE_INDEX_KEY.get())
                .map(|(offset, _)| offset)
                .collect(),
            ..run
        }
    }

    /// Decodes a run from the output of [`Self::encoded`]. Returns `None` if the bytes end in the middle of a row.
    pub fn decode(flush_number: FlushNumber, bytes: Vec<u8>) -> Option<SortedRun> {
        let run = SortedRun::from_bytes(flush_number, bytes);
        (run.rows().map(|(_, row)| row.bytes()).sum::<usize>() == run.encoded_rows.len()).then_some(run)
    }

    pub fn encoded(&self) -> &[u8] {
        &self.encoded_rows
    }

    /// Returns the rows of the run, each with its byte offset.
    fn rows(&self) -> impl Iterator<Item = (u32, DeferredRow<'_>)> {
        self.rows_from_offset(0)
    }

    fn rows_from_offset(&self, offset: u32) -> impl Iterator<Item = (u32, DeferredRow<'_>)> {
        let mut rest = &self.encoded_rows[offset as usize..];
        std::iter::from_fn(move || {
            Some(((self.encoded_rows.len() - rest.len()) as u32, DeferredRow::decode(&mut rest)?))
        })
    }

    /// Returns the keys of the run that are at least `first`, in ascending order.
    fn keys_from<'a>(&'a self, first: &'a [u8]) -> impl Iterator<Item = &'a [u8]> {
        let is_before = |offset: &u32| self.rows_from_offset(*offset).next().is_some_and(|(_, row)| row.key < first);
        let offset = self.sampled_row_offsets[..self.sampled_row_offsets.partition_point(is_before)]
            .last()
            .copied()
            .unwrap_or(0);
        self.rows_from_offset(offset).map(|(_, row)| row.key).skip_while(move |key| *key < first)
    }
}

/// The location of a row that is not yet merged into the B-tree: its sorted run, and its byte offset in that run.
#[derive(Clone, Copy)]
#[repr(C, packed)]
struct RowLocation {
    /// The number of the sorted run that contains the row, see [`DeferredRows::first_run_number`].
    run_number: u32,
    offset_in_run: u32,
    /// A one-byte hash of the key, which lets a lookup skip most other rows without reading them.
    key_hash: u8,
}

impl RowLocation {
    fn new(run_number: u32, offset_in_run: u32, key: &[u8]) -> RowLocation {
        RowLocation { run_number, offset_in_run, key_hash: xxh3_64(key) as u8 }
    }
}

/// All rows that are flushed but not yet merged into the B-tree, sorted by key.
#[derive(Default)]
pub struct DeferredRows {
    /// All sorted runs (one per flush), starting with the oldest that still has a row to merge into the B-tree. They
    /// also contain rows that have since been merged or overwritten.
    runs: Vec<Arc<SortedRun>>,
    /// The number of the first run in `runs`. Runs are numbered consecutively, starting from zero at each startup.
    first_run_number: u32,
    row_locations: Vec<RowLocation>,
    /// A sparse index for binary search: the key of every [`ROWS_PER_SPARSE_INDEX_KEY`]-th entry of `row_locations`.
    sparse_index_keys: Vec<Key>,
    /// The total encoded size in bytes of the rows that wait in sorted runs to be merged into the B-tree.
    encoded_bytes: usize,
    /// The flush that wrote the oldest row that is not yet merged into the B-tree, or `None` if all are merged.
    pub oldest_flush: Option<FlushNumber>,
    /// The flush that started the current sweep. A sweep is one pass over the key space, in which successive flushes
    /// merge into the B-tree all rows that were in the sorted runs when it began.
    pub current_sweep_first_flush: FlushNumber,
}

/// A slice: the adjacent rows that one flush merges from the sorted runs into the B-tree.
pub struct RowsToMergeIntoTree {
    pub rows: Vec<(Key, Option<Bytes>)>,
    pub merged_key_ranges: Vec<InclusiveKeyRange>,
}

impl DeferredRows {
    /// Rebuilds the deferred rows from the sorted `runs`, which must be ordered oldest first. Keeps the newest row of
    /// each key, unless that row was already merged into the B-tree. `slices` lists the merged key ranges, each with
    /// the flush that merged it. `current_sweep_first_flush` is the flush that began the current pass of merges over
    /// the key space.
    pub fn from_runs(
        runs: Vec<SortedRun>,
        slices: &[(FlushNumber, InclusiveKeyRange)],
        sweep_first_flush: FlushNumber,
    ) -> DeferredRows {
        let mut all = DeferredRows {
            runs: runs.into_iter().map(Arc::new).collect(),
            current_sweep_first_flush: sweep_first_flush,
            ..DeferredRows::default()
        };
        let mut locations = Vec::new();
        for (run_number, run) in (0..).zip(&all.runs) {
            locations.extend(run.rows().map(|(offset, row)| RowLocation::new(run_number, offset, row.key)));
        }
        locations.sort_by_key(|location| (all.row_at(*location).key, Reverse(location.run_number)));
        locations.dedup_by_key(|location| all.row_at(*location).key);
        let mut are_moved = vec![false; locations.len()];
        for (flush, (first, last)) in slices {
            let start = locations.partition_point(|location| *all.row_at(*location).key < **first);
            for nth in start..locations.partition_point(|location| *all.row_at(*location).key <= **last) {
                are_moved[nth] |= all.run_of(locations[nth]).flush_number <= *flush;
            }
        }
        probe!(Engine, are_moved.contains(&true), "a start goes on with the round of the slices");
        let mut are_moved = are_moved.into_iter();
        locations.retain(|_| are_moved.next() == Some(false));
        all.encoded_bytes = locations.iter().map(|location| all.row_at(*location).bytes()).sum();
        all.with_row_locations(locations)
    }

    /// Replaces the index of the deferred rows with `locations`. Drops the oldest sorted runs if they no longer contain
    /// a deferred row.
    fn with_row_locations(mut self, mut locations: Vec<RowLocation>) -> DeferredRows {
        locations.shrink_to_fit();
        self.sparse_index_keys = locations
            .iter()
            .step_by(ROWS_PER_SPARSE_INDEX_KEY.get())
            .map(|location| Key::new(self.row_at(*location).key))
            .collect();
        let first_run_number = locations
            .iter()
            .map(|location| location.run_number)
            .min()
            .unwrap_or(self.first_run_number + self.runs.len() as u32);
        self.runs.drain(..(first_run_number - self.first_run_number) as usize);
        DeferredRows {
            oldest_flush: self.runs.first().map(|run| run.flush_number),
            first_run_number,
            row_locations: locations,
            ..self
        }
    }

    pub fn len(&self) -> usize {
        self.row_locations.len()
    }

    /// Returns the total encoded size of the deferred rows in bytes.
    pub fn encoded_bytes(&self) -> usize {
        self.encoded_bytes
    }

    /// Returns the total size in bytes of the sorted runs, each of which is kept both in memory and in redb. Unlike
    /// [`Self::encoded_bytes`], this includes rows that were already merged into the B-tree or overwritten, so it is
    /// about twice as large.
    pub fn retained_run_bytes(&self) -> usize {
        self.runs.iter().map(|run| run.encoded_rows.len()).sum()
    }

    /// Returns the flush number and the size in bytes of each sorted run that is still held in memory.
    pub fn sorted_run_sizes(&self) -> impl Iterator<Item = (FlushNumber, usize)> {
        self.runs.iter().map(|run| (run.flush_number, run.encoded_rows.len()))
    }

    /// Returns the keys in `first..=last` from all sorted runs that are still in memory. This includes the keys of rows
    /// that were already merged into the B-tree, or overwritten by a later run.
    pub fn sorted_run_keys_between<'a>(&'a self, first: &'a [u8], last: &'a [u8]) -> impl Iterator<Item = &'a [u8]> {
        self.runs.iter().flat_map(move |run| run.keys_from(first).take_while(move |key| *key <= last))
    }

    /// Returns the memory in bytes of the index over the sorted runs (`row_locations` and `sparse_index_keys`). Each
    /// flush rebuilds this index. An old read view therefore keeps its own copy of the index alive, whereas the runs
    /// are shared between views.
    pub fn index_bytes(&self) -> usize {
        size_of_val(&self.row_locations[..]) + size_of_val(&self.sparse_index_keys[..])
    }

    pub fn row(&self, nth: usize) -> DeferredRow<'_> {
        self.row_at(self.row_locations[nth])
    }

    /// Returns all deferred rows in ascending key order.
    pub fn rows(&self) -> impl Iterator<Item = DeferredRow<'_>> {
        self.row_locations.iter().map(|location| self.row_at(*location))
    }

    fn run_of(&self, location: RowLocation) -> &SortedRun {
        &self.runs[(location.run_number - self.first_run_number) as usize]
    }

    fn row_at(&self, location: RowLocation) -> DeferredRow<'_> {
        DeferredRow::decode(&mut &self.run_of(location).encoded_rows[location.offset_in_run as usize..])
            .expect("a slot points to a complete row")
    }

    /// Returns the range of indices in `row_locations` that contains `key` if it is present. The range is found by a
    /// binary search in `sparse_index_keys`.
    fn search_range_for_key(&self, key: &Key) -> Range<usize> {
        let from = self.sparse_index_keys.partition_point(|index_key| index_key <= key).saturating_sub(1)
            * ROWS_PER_SPARSE_INDEX_KEY.get();
        from..self.len().min(from + ROWS_PER_SPARSE_INDEX_KEY.get())
    }

    /// Returns the number of deferred rows whose keys are less than `key`.
    fn count_rows_before(&self, key: &[u8]) -> usize {
        let near = self.search_range_for_key(&Key::new(key));
        near.start + self.row_locations[near].partition_point(|location| self.row_at(*location).key < key)
    }

    /// Returns the indices of the rows with `start <= key < end`. An empty `end` means unbounded.
    pub fn index_range(&self, start: &[u8], end: &[u8]) -> Range<usize> {
        self.count_rows_before(start)..if end.is_empty() { self.len() } else { self.count_rows_before(end) }
    }

    pub fn find(&self, key: &Key) -> Option<DeferredRow<'_>> {
        let hash = xxh3_64(key) as u8;
        let candidates =
            self.row_locations[self.search_range_for_key(key)].iter().filter(|location| location.key_hash == hash);
        candidates.map(|location| self.row_at(*location)).find(|row| row.key == &key[..])
    }

    /// Adds the rows of the sorted run `run` to the deferred rows. Then removes a slice of rows with adjacent keys,
    /// which the current flush merges into the B-tree. The slice holds the fraction `share` of all rows, bounded by
    /// `rows_min` and `rows_max`. It starts where the previous slice ended, and wraps around at the end of the key
    /// space. Returns the remaining rows and the slice.
    pub fn add_run_and_take_slice(
        &self,
        run: Arc<SortedRun>,
        share: f64,
        (rows_min, rows_max): (usize, usize),
    ) -> (DeferredRows, RowsToMergeIntoTree) {
        let flush = run.flush_number;
        let run_number = self.first_run_number + self.runs.len() as u32;
        let mut all = Vec::with_capacity(self.len() + run.rows().count());
        let mut bytes = self.encoded_bytes;
        let mut old = 0;
        for (offset, row) in run.rows() {
            let rank = old + self.count_rows_before_key(old, row.key);
            all.extend(&self.row_locations[old..rank]);
            let replaced =
                self.row_locations.get(rank).map(|location| self.row_at(*location)).filter(|old| old.key == row.key);
            old = rank + usize::from(replaced.is_some());
            bytes = bytes + row.bytes() - replaced.map_or(0, |old| old.bytes());
            all.push(RowLocation::new(run_number, offset, row.key));
        }
        all.extend(&self.row_locations[old..]);
        let mut remaining = DeferredRows {
            runs: self.runs.clone(),
            first_run_number: self.first_run_number,
            encoded_bytes: bytes,
            ..DeferredRows::default()
        };
        remaining.runs.push(run);

        let count = ((all.len() as f64 * share).ceil() as usize).max(rows_min).min(rows_max).min(all.len());
        let first_later = remaining.first_run_number
            + remaining.runs.partition_point(|run| run.flush_number <= self.current_sweep_first_flush) as u32;
        let next = all.iter().position(|location| location.run_number < first_later);
        let first = next.unwrap_or(0);
        let end = all.len().min(first + count);
        let wrapped = (first + count).saturating_sub(all.len());
        remaining.current_sweep_first_flush =
            if next.is_some() && end < all.len() { self.current_sweep_first_flush } else { flush };

        let mut slice = RowsToMergeIntoTree { rows: Vec::with_capacity(count), merged_key_ranges: Vec::new() };
        for part in [&all[..wrapped], &all[first..end]] {
            let key = |location: &RowLocation| Key::new(remaining.row_at(*location).key);
            slice.merged_key_ranges.extend(part.first().map(key).zip(part.last().map(key)));
            for row in part.iter().map(|location| remaining.row_at(*location)) {
                bytes -= row.bytes();
                slice.rows.push((Key::new(row.key), row.value.map(Bytes::copy_from_slice)));
            }
        }
        all.drain(first..end);
        all.drain(..wrapped);
        (DeferredRows { encoded_bytes: bytes, ..remaining }.with_row_locations(all), slice)
    }

    /// Counts the rows from index `nth` onwards whose keys are less than `key`. Uses exponential search, so the cost is
    /// logarithmic in the result.
    fn count_rows_before_key(&self, nth: usize, key: &[u8]) -> usize {
        let rest = &self.row_locations[nth..];
        let is_before = |location: &RowLocation| self.row_at(*location).key < key;
        let mut end = 1;
        while rest.get(end - 1).is_some_and(is_before) {
            end *= 2;
        }
        end / 2 + rest[end / 2..rest.len().min(end - 1)].partition_point(is_before)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::types::Rng;

    /// Simulates a series of flushes, in which `draw(n)` is the key of the n-th write. Returns the mean number of rows
    /// that a flush merges into each page of 64 keys that it touches, and the maximum number of flushes for which a row
    /// stays unmerged.
    fn simulate_flushes(mut draw: impl FnMut(u64) -> u64) -> (usize, u64) {
        let mut deferred = DeferredRows::default();
        let mut rows = 0;
        let mut pages = 0;
        let mut longest = 0;
        for flush in 1..200 {
            let keys: BTreeSet<_> = (0..400).map(|nth| draw(flush * 400 + nth).to_be_bytes()).collect();
            let run = SortedRun::new(FlushNumber(flush), keys.iter().map(|key| (&key[..], None)));
            let (remaining, slice) = deferred.add_run_and_take_slice(Arc::new(run), 0.12, (0, usize::MAX));
            rows += slice.rows.len();
            pages += BTreeSet::from_iter(slice.rows.iter().map(|(key, _)| (&key[..]).get_u64() / 64)).len();
            assert!(remaining.rows().is_sorted_by(|a, b| a.key < b.key));
            assert_eq!(remaining.encoded_bytes(), remaining.rows().map(|row| row.bytes()).sum::<usize>());
            longest = longest.max(flush - remaining.oldest_flush.unwrap().0);
            deferred = remaining;
        }
        (rows / pages, longest)
    }

    #[test]
    fn slices_share_pages_and_no_row_stays_deferred_for_long() {
        let mut rng = Rng::new(1);
        let scattered = simulate_flushes(|_| rng.below(20_000));
        let mostly_ascending = simulate_flushes(|nth| if nth % 100 == 0 { rng.below(20_000) } else { 20_000 + nth });
        for (rows_per_page, flushes) in [scattered, mostly_ascending] {
            assert!(rows_per_page >= 13 && flushes < 36, "{rows_per_page} rows in a page, after {flushes} flushes");
        }
    }
}
