//! Rows of [`Table::Data`](super::Table::Data) that are flushed, and wait for their turn in the B-tree. In a large
//! tree each row of a flush would change a page of its own. So a flush saves its rows side by side, as a run, and moves
//! only a slice of the waiting rows into the tree: neighbours, which share pages. The slices go round the keys.
//!
//! Invariants:
//! - a deferred row is at least as new as its row in the tree;
//! - redb has the runs of all flushes from that of the oldest deferred row on. A start reads them in order, and so
//!   finds the last change of each row.

use std::ops::Range;

use bytes::{Buf, BufMut};
use redb::{ReadTransaction, ReadableTable as _, TableDefinition, WriteTransaction};
use xxhash_rust::xxh3::xxh3_64;

use super::key::Key;

/// The runs, by flush and piece.
pub(super) const RUNS: TableDefinition<(u64, u32), &[u8]> = TableDefinition::new("runs");

/// Bytes of a piece of a run. redb rounds a page up to a power of two.
const PIECE_BYTES: usize = (64 << 10) - 64;
/// Takes the place of a value's length where a row is removed.
const REMOVED: u32 = u32::MAX;
/// A search begins among the keys of each n-th row, which are few enough to stay in the processor's cache.
const FENCE_ROWS: usize = 32;

/// A deferred row.
#[derive(Clone, Copy)]
pub(super) struct Row<'a> {
    pub key: &'a [u8],
    /// As redb will have it; `None` removes the row.
    pub value: Option<&'a [u8]>,
    /// The number of its flush.
    pub flush: u64,
}

impl<'a> Row<'a> {
    fn take(bytes: &mut &'a [u8]) -> Option<Row<'a>> {
        let flush = bytes.try_get_u64_le().ok()?;
        let (key, value) = (bytes.try_get_u32_le().ok()?, bytes.try_get_u32_le().ok()?);
        let key = bytes.split_off(..key as usize)?;
        let value = if value == REMOVED { None } else { Some(bytes.split_off(..value as usize)?) };
        Some(Row { key, value, flush })
    }
}

/// Rows in the order of their keys.
#[derive(Default)]
pub(super) struct Deferred {
    bytes: Vec<u8>,
    starts: Vec<usize>,
    fences: Vec<Key>,
    /// A hash of each key, so that a search for another key reads no row.
    hashes: Vec<u8>,
    /// The flush of the oldest row.
    pub oldest: Option<u64>,
}

impl<'a> Extend<Row<'a>> for Deferred {
    fn extend<I: IntoIterator<Item = Row<'a>>>(&mut self, rows: I) {
        for Row { key, value, flush } in rows {
            if self.len().is_multiple_of(FENCE_ROWS) {
                self.fences.push(Key::new(key));
            }
            self.oldest = Some(self.oldest.map_or(flush, |oldest| oldest.min(flush)));
            self.hashes.push(xxh3_64(key) as u8);
            self.starts.push(self.bytes.len());
            self.bytes.put_u64_le(flush);
            self.bytes.put_u32_le(key.len() as u32);
            self.bytes.put_u32_le(value.map_or(REMOVED, |value| value.len() as u32));
            self.bytes.put_slice(key);
            self.bytes.put_slice(value.unwrap_or_default());
        }
    }
}

impl Deferred {
    /// The rows of the runs in a file, and the number of the last one.
    pub fn open(transaction: &ReadTransaction) -> Result<(Deferred, u64), redb::Error> {
        let (mut bytes, mut last) = (Vec::new(), 0);
        for piece in transaction.open_table(RUNS)?.iter()? {
            let (key, piece) = piece?;
            last = key.value().0;
            bytes.extend_from_slice(piece.value());
        }
        let (mut rest, mut rows) = (&bytes[..], Vec::new());
        while !rest.is_empty() {
            rows.push(Row::take(&mut rest).ok_or_else(|| redb::Error::Corrupted("a run ends inside a row".into()))?);
        }
        rows.sort_by_key(|row| row.key);
        let mut deferred = Deferred::default();
        deferred.extend(rows.chunk_by(|a, b| a.key == b.key).filter_map(|changes| changes.last().copied()));
        Ok((deferred, last))
    }

    /// Saves these rows as the run of `flush`.
    pub fn save(&self, flush: u64, transaction: &WriteTransaction) -> Result<(), redb::Error> {
        let mut runs = transaction.open_table(RUNS)?;
        for (nth, piece) in (0..).zip(self.bytes.chunks(PIECE_BYTES)) {
            runs.insert((flush, nth), piece)?;
        }
        Ok(())
    }

    /// Removes the runs of flushes before `flush`.
    pub fn remove_runs(before: u64, transaction: &WriteTransaction) -> Result<(), redb::Error> {
        let mut runs = transaction.open_table(RUNS)?;
        while runs.first()?.is_some_and(|(key, _)| key.value().0 < before) {
            runs.pop_first()?;
        }
        Ok(())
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

    fn row_at(&self, start: usize) -> Row<'_> {
        Row::take(&mut &self.bytes[start..]).expect("it was written so")
    }

    /// The rows among which `key` has its place.
    fn near(&self, key: &Key) -> Range<usize> {
        let from = self.fences.partition_point(|fence| fence <= key).saturating_sub(1) * FENCE_ROWS;
        from..self.len().min(from + FENCE_ROWS)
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

    /// Adds the rows of `run`, and takes out `share` of all rows, within `least` and `most`: the oldest one and those
    /// behind it, round the end. Gives the rows that stay, and the slice.
    pub fn exchange<'a>(
        &'a self,
        run: &'a Deferred,
        share: f64,
        (least, most): (usize, usize),
    ) -> (Deferred, Vec<Row<'a>>) {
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
        let first = (0..all.len()).min_by_key(|nth| row(&all[*nth]).flush).unwrap_or(0);
        let (end, wrapped) = (all.len().min(first + count), (first + count).saturating_sub(all.len()));
        let mut left = Deferred::default();
        left.bytes.reserve(self.bytes() + run.bytes());
        left.starts.reserve(all.len() - count);
        left.extend(all[wrapped..first].iter().chain(&all[end..]).map(row));
        (left, all[..wrapped].iter().chain(&all[first..end]).map(row).collect())
    }
}
