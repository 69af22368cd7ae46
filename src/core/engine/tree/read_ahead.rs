//! Batches the value log reads of a scan. A flush writes its values in key order, so the values of adjacent rows are
//! often contiguous, and one system call can read several. A value that a newer change shadows is not read at all. If a
//! value is not cached, reads are started immediately for all other values in the look-ahead window.
//!
//! Invariant: a value that cannot be read together with its neighbours is read on its own when the scan reaches it. So
//! corruption fails the same row as it would without batching (test
//! `a_scan_reads_the_neighbours_of_a_damaged_value_and_no_hidden_value`).

use std::{collections::VecDeque, sync::Arc};

use bytes::Bytes;

use crate::{
    engine::{
        EngineError, Patience, Table,
        tree::flushed::{Scanned, Tables},
        value_log::{Stored, pointer::ValuePointer},
    },
    probe::probe,
    threshold::{Threshold, threshold},
};

/// Maximum size of the look-ahead window in rows. The window doubles up to this size, so that a short scan wastes few
/// reads.
const ROWS_MAX: usize = 32;
/// Maximum size of the look-ahead window in rows while values are uncached. It is larger because only a few of the rows
/// may have a value in the value log.
const COLD_ROWS_MAX: usize = 1024;
/// The look-ahead window stops growing once its values total this many bytes.
const BYTES_MAX: Threshold<u64> = threshold!("read-ahead-bytes", 64 << 10);
/// Maximum gap in bytes between two values that are read together. Reading such a gap is cheaper than another system
/// call.
const GAP_BYTES_MAX: u64 = 4 << 10;
/// Minimum number of bytes that a long scan reads ahead at an uncached value. The page cache must retain this much of
/// each extent.
const WINDOW_BYTES: u64 = 32 << 10;

/// A value that is already in memory, or a pointer to one that has yet to be read from the value log.
pub enum Located {
    Value(Bytes),
    Pointer(ValuePointer),
}

impl From<Bytes> for Located {
    fn from(value: Bytes) -> Located {
        Located::Value(value)
    }
}

impl Scanned for Located {
    fn read(_: &Tables, _: Table, _: &[u8], row: Stored) -> Result<Located, EngineError> {
        Ok(match row {
            Stored::Value(value) => Located::Value(Bytes::copy_from_slice(value)),
            Stored::Pointer(pointer) => Located::Pointer(pointer),
        })
    }
}

type Row<T> = Result<(Vec<u8>, T), EngineError>;

/// An iterator that resolves the value pointers of a scan, reading adjacent values together.
pub struct ReadAhead<I> {
    rows: I,
    tables: Arc<Tables>,
    table: Table,
    /// The look-ahead window: rows taken from `rows` but not yet returned.
    ahead: VecDeque<Row<Located>>,
    /// The size in rows of the next look-ahead window.
    next_rows: usize,
    buffer: Vec<u8>,
}

impl<I: Iterator<Item = Row<Located>>> ReadAhead<I> {
    pub fn new(rows: I, tables: Arc<Tables>, table: Table) -> Self {
        ReadAhead { rows, tables, table, ahead: VecDeque::new(), next_rows: 1, buffer: Vec::new() }
    }

    /// Fills the look-ahead window, starting with `first`. Returns the value pointers in it, each with the index of its
    /// row.
    fn look_ahead(&mut self, first: Row<Located>) -> Vec<(ValuePointer, usize)> {
        let (mut pointers, mut bytes) = (Vec::with_capacity(self.next_rows.min(ROWS_MAX)), 0);
        for row in std::iter::once(first).chain(&mut self.rows).take(self.next_rows) {
            let has_failed = row.is_err();
            match &row {
                Ok((_, Located::Pointer(pointer))) => {
                    pointers.push((*pointer, self.ahead.len()));
                    bytes += u64::from(pointer.bytes);
                }
                Ok((_, Located::Value(value))) => bytes += value.len() as u64,
                Err(_) => {}
            }
            self.ahead.push_back(row);
            if has_failed || bytes >= BYTES_MAX.get() {
                break;
            }
        }
        self.next_rows = self.next_rows.max(ROWS_MAX.min(2 * self.next_rows));
        pointers
    }

    /// Replaces `pointers` with their values. Uncached values are read only if the current thread may block.
    fn read_neighbours(&mut self, mut pointers: Vec<(ValuePointer, usize)>) -> Result<(), EngineError> {
        let end = |pointer: &ValuePointer| pointer.offset + u64::from(pointer.bytes);
        // Leave very large values to be read individually, which avoids a copy.
        pointers.retain(|(pointer, _)| u64::from(pointer.bytes) < BYTES_MAX.get());
        pointers.sort_unstable_by_key(|(pointer, _)| pointer.offset);
        let mut cold_runs = Vec::new();
        let runs = pointers.chunk_by(|(a, _), (b, _)| (end(a)..=end(a) + GAP_BYTES_MAX).contains(&b.offset));
        for run in runs {
            if !self.read_run(run, false)? {
                cold_runs.push(run);
            }
        }
        if cold_runs.is_empty() || Patience::of(self.table) != Patience::Waits {
            return Ok(());
        }
        self.next_rows = (2 * self.next_rows).clamp(ROWS_MAX, COLD_ROWS_MAX);
        // A long scan reads ahead further, because the values of its later rows follow these in the same extents.
        let bytes_min = if self.next_rows == COLD_ROWS_MAX { WINDOW_BYTES } else { 0 };
        for run in &cold_runs {
            let start = run[0].0.offset;
            self.tables.long_values().read_ahead(start, bytes_min.max(end(&run[run.len() - 1].0) - start));
        }
        cold_runs.into_iter().try_for_each(|run| self.read_run(run, true).map(drop))
    }

    /// Reads a group of adjacent values with one system call, and replaces the pointers of those that are intact.
    /// Returns false if the values are not cached and `may_wait` is false.
    fn read_run(&mut self, run: &[(ValuePointer, usize)], may_wait: bool) -> Result<bool, EngineError> {
        let first = &run[0].0;
        let last = &run[run.len() - 1].0;
        probe!(Engine, run.len() > 1, "a scan reads several long values at once");
        let length = (last.offset - first.offset) as usize + last.bytes as usize;
        self.buffer.resize(self.buffer.len().max(length), 0);
        let (log, buffer) = (self.tables.long_values(), &mut self.buffer[..length]);
        let read = match may_wait {
            true => Some(log.read_at(first.offset, buffer)?),
            false => log.read_cached_at(first.offset, buffer)?,
        };
        if read != Some(true) {
            return Ok(read.is_some());
        }
        for (pointer, index) in run {
            let Ok((key, located)) = &mut self.ahead[*index] else { unreachable!("this row has a pointer") };
            let value = &buffer[(pointer.offset - first.offset) as usize..][..pointer.bytes as usize];
            if pointer.is_of(key, value) {
                // Copy the value: a slice would pin the whole buffer, while the memory budget for responses counts only
                // the value.
                *located = Located::Value(Bytes::copy_from_slice(value));
            }
        }
        Ok(true)
    }

    fn with_value(&self, (key, located): (Vec<u8>, Located)) -> Row<Bytes> {
        let value = match located {
            Located::Value(value) => value,
            Located::Pointer(pointer) => self.tables.long_values().read(self.table, &key, &pointer)?,
        };
        Ok((key, value))
    }
}

impl<I: Iterator<Item = Row<Located>>> Iterator for ReadAhead<I> {
    type Item = Row<Bytes>;

    fn next(&mut self) -> Option<Row<Bytes>> {
        if self.ahead.is_empty() {
            let pointers = match self.rows.next()? {
                Ok((key, Located::Value(value))) => return Some(Ok((key, value))),
                first => self.look_ahead(first),
            };
            if let Err(error) = self.read_neighbours(pointers) {
                return Some(Err(error));
            }
        }
        self.ahead.pop_front().map(|row| self.with_value(row?))
    }
}
