//! Rows of [`Table::Data`](crate::engine::Table::Data) that are flushed, and wait for their turn in the B-tree. In a large
//! tree each row of a flush would change a page of its own. So a flush saves its rows side by side, as a run, and moves
//! only a slice of the waiting rows into the tree: neighbours, which share pages.
//!
//! The slices go through the keys in rounds. A round moves all rows that waited at its beginning, and never turns back:
//! behind it few rows wait, and each would take a page of its own.
//!
//! Invariant: a deferred row is at least as new as its row in the tree (test `a_commit_is_atomic_and_durable`).

use std::ops::Range;

use bytes::{Buf, BufMut};
use xxhash_rust::xxh3::xxh3_64;

use crate::{
    engine::{key::Key, numbers::FlushNumber},
    threshold::{Threshold, threshold},
};

/// The first and the last key of neighbours in a slice. A slice that goes round the end has two spans.
pub type Span = (Key, Key);

/// Takes the place of a value's length where a row is removed.
const REMOVED: u32 = u32::MAX;
/// A search begins among the keys of each n-th row, which are few enough to stay in the processor's cache.
const FENCE_ROWS: Threshold<usize> = threshold!("fence-rows", 32);

/// A deferred row.
#[derive(Clone, Copy, PartialEq)]
pub struct Row<'a> {
    pub key: &'a [u8],
    /// As redb will have it; `None` removes the row.
    pub value: Option<&'a [u8]>,
    /// The number of its flush.
    pub flush: FlushNumber,
}

impl<'a> Row<'a> {
    pub fn take(bytes: &mut &'a [u8]) -> Option<Row<'a>> {
        let flush = FlushNumber(bytes.try_get_u64_le().ok()?);
        let (key, value) = (bytes.try_get_u32_le().ok()?, bytes.try_get_u32_le().ok()?);
        let key = bytes.split_off(..key as usize)?;
        let value = if value == REMOVED { None } else { Some(bytes.split_off(..value as usize)?) };
        Some(Row { key, value, flush })
    }

    /// The bytes that [`Self::take`] has read.
    pub fn bytes(&self) -> usize {
        size_of::<u64>() + 2 * size_of::<u32>() + self.key.len() + self.value.map_or(0, <[u8]>::len)
    }
}

/// Rows in the order of their keys.
#[derive(Default)]
pub struct Deferred {
    bytes: Vec<u8>,
    starts: Vec<usize>,
    fences: Vec<Key>,
    /// A hash of each key, so that a search for another key reads no row.
    hashes: Vec<u8>,
    /// The flush of the oldest row.
    pub oldest: Option<FlushNumber>,
    /// The flush that began the round under way.
    pub round: FlushNumber,
}

impl<'a> Extend<Row<'a>> for Deferred {
    fn extend<I: IntoIterator<Item = Row<'a>>>(&mut self, rows: I) {
        for Row { key, value, flush } in rows {
            if self.len().is_multiple_of(FENCE_ROWS.get()) {
                self.fences.push(Key::new(key));
            }
            self.oldest = Some(self.oldest.map_or(flush, |oldest| oldest.min(flush)));
            self.hashes.push(xxh3_64(key) as u8);
            self.starts.push(self.bytes.len());
            self.bytes.put_u64_le(flush.0);
            self.bytes.put_u32_le(key.len() as u32);
            self.bytes.put_u32_le(value.map_or(REMOVED, |value| value.len() as u32));
            self.bytes.put_slice(key);
            self.bytes.put_slice(value.unwrap_or_default());
        }
    }
}

impl Deferred {
    /// The rows one behind the other, as [`Row::take`] reads them.
    pub fn encoded(&self) -> &[u8] {
        &self.bytes
    }

    pub fn len(&self) -> usize {
        self.starts.len()
    }

    pub fn bytes(&self) -> usize {
        self.bytes.len()
    }

    pub fn row(&self, nth: usize) -> Row<'_> {
        self.row_at(self.starts[nth])
    }

    /// All rows, ascending.
    pub fn rows(&self) -> impl Iterator<Item = Row<'_>> {
        (0..self.len()).map(|nth| self.row(nth))
    }

    fn row_at(&self, start: usize) -> Row<'_> {
        Row::take(&mut &self.bytes[start..]).expect("it was written so")
    }

    /// The rows among which `key` has its place.
    fn near(&self, key: &Key) -> Range<usize> {
        let from = self.fences.partition_point(|fence| fence <= key).saturating_sub(1) * FENCE_ROWS.get();
        from..self.len().min(from + FENCE_ROWS.get())
    }

    /// The number of rows before `key`.
    pub fn rank(&self, key: &Key) -> usize {
        let near = self.near(key);
        near.start + self.starts[near].partition_point(|start| self.row_at(*start).key < &key[..])
    }

    pub fn find(&self, key: &Key) -> Option<Row<'_>> {
        let hash = xxh3_64(key) as u8;
        self.near(key).filter(|nth| self.hashes[*nth] == hash).map(|nth| self.row(nth)).find(|row| row.key == &key[..])
    }

    /// Adds the rows of `run`, and takes out `share` of all rows, within `least` and `most`: the next one of the round
    /// and those behind it, round the end. Gives the rows that stay, the slice of `flush`, and its spans.
    pub fn exchange<'a>(
        &'a self,
        flush: FlushNumber,
        run: &'a Deferred,
        share: f64,
        (least, most): (usize, usize),
    ) -> (Deferred, Vec<Row<'a>>, Vec<Span>) {
        // The rows have numbers, which take a tenth of their memory. Those of the run follow these.
        let row = |nth: &u32| {
            (*nth as usize).checked_sub(self.len()).map_or_else(|| self.row(*nth as usize), |nth| run.row(nth))
        };
        let (mut all, mut old) = (Vec::with_capacity(self.len() + run.len()), (0..self.len() as u32).peekable());
        for new in (self.len() as u32..).take(run.len()) {
            let key = row(&new).key;
            all.extend(std::iter::from_fn(|| old.next_if(|old| row(old).key < key)));
            old.next_if(|old| row(old).key == key);
            all.push(new);
        }
        all.extend(old);
        let count = ((all.len() as f64 * share).ceil() as usize).max(least).min(most).min(all.len());
        let next = all.iter().position(|nth| row(nth).flush <= self.round);
        let first = next.unwrap_or(0);
        let (end, wrapped) = (all.len().min(first + count), (first + count).saturating_sub(all.len()));
        let round = if next.is_some() && end < all.len() { self.round } else { flush };
        let mut left = Deferred { round, ..Deferred::default() };
        left.bytes.reserve(self.bytes() + run.bytes());
        left.starts.reserve(all.len() - count);
        left.extend(all[wrapped..first].iter().chain(&all[end..]).map(row));
        let (parts, key) = ([&all[..wrapped], &all[first..end]], |nth| Key::new(row(nth).key));
        let spans = parts.iter().filter_map(|part| part.first().map(key).zip(part.last().map(key))).collect();
        (left, parts.into_iter().flatten().map(row).collect(), spans)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::types::Rng;

    /// The mean number of a slice's rows in a page of 64 keys, and the most flushes for which a row waits.
    fn go_round(mut draw: impl FnMut(u64) -> u64) -> (usize, u64) {
        let (mut waiting, mut rows, mut pages, mut longest) = (Deferred::default(), 0, 0, 0);
        for flush in 1..200 {
            let keys: BTreeSet<_> = (0..400).map(|nth| draw(flush * 400 + nth).to_be_bytes()).collect();
            let mut run = Deferred::default();
            run.extend(keys.iter().map(|key| Row { key, value: None, flush: FlushNumber(flush) }));
            let (left, slice, _) = waiting.exchange(FlushNumber(flush), &run, 0.12, (0, usize::MAX));
            rows += slice.len();
            pages += BTreeSet::from_iter(slice.into_iter().map(|mut row| row.key.get_u64() / 64)).len();
            longest = longest.max(flush - left.oldest.unwrap().0);
            waiting = left;
        }
        (rows / pages, longest)
    }

    #[test]
    fn the_rows_of_a_slice_share_pages_and_none_waits_for_long() {
        let mut rng = Rng::new(1);
        let scattered = go_round(|_| rng.below(20_000));
        let mostly_ascending = go_round(|nth| if nth % 100 == 0 { rng.below(20_000) } else { 20_000 + nth });
        for (rows_per_page, flushes) in [scattered, mostly_ascending] {
            assert!(rows_per_page >= 13 && flushes < 36, "{rows_per_page} rows in a page, after {flushes} flushes");
        }
    }
}
