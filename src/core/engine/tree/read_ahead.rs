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
        EngineError, ReadBlockingMode, Table,
        tree::flushed::{FlushedTables, FromStoredValue},
        value_log::{StoredValue, pointer::ValuePointer},
    },
    probe::probe,
    threshold::{Threshold, threshold},
};

/// Maximum size of the look-ahead window in rows. The window doubles up to this size, so that a short scan wastes few
/// reads.
const READ_AHEAD_ROWS_MAX: usize = 32;
/// Maximum number of rows that a scan looks ahead while its values are not in the page cache. It is higher than
/// `READ_AHEAD_ROWS_MAX` because many rows may store their value inline, so it can take this many to find enough values
/// to fetch from the value log.
const UNCACHED_READ_AHEAD_ROWS_MAX: usize = 1024;
/// A scan reads rows ahead of its caller, so that it can fetch their values from the value log together. It stops
/// reading ahead once the values of those rows total this many bytes.
const READ_AHEAD_BYTES_MAX: Threshold<u64> = threshold!("read-ahead-bytes", 64 << 10);
/// Maximum gap in bytes between two values that are read together. Reading such a gap is cheaper than another system
/// call.
const COALESCED_READ_GAP_BYTES_MAX: u64 = 4 << 10;
/// The minimum number of bytes that a long scan reads ahead in the value log when it hits an uncached value. It is
/// small because a scan alternates between many extents of the value log, and the page cache must retain this many
/// bytes for each of them.
const VALUE_READ_AHEAD_BYTES: u64 = 32 << 10;

/// A value that is already in memory, or a pointer to one that has yet to be read from the value log.
pub enum ValueOrPointer {
    Value(Bytes),
    Pointer(ValuePointer),
}

impl From<Bytes> for ValueOrPointer {
    fn from(value: Bytes) -> ValueOrPointer {
        ValueOrPointer::Value(value)
    }
}

impl FromStoredValue for ValueOrPointer {
    fn read(_: &FlushedTables, _: Table, _: &[u8], row: StoredValue) -> Result<ValueOrPointer, EngineError> {
        Ok(match row {
            StoredValue::Inline(value) => ValueOrPointer::Value(Bytes::copy_from_slice(value)),
            StoredValue::Pointer(pointer) => ValueOrPointer::Pointer(pointer),
        })
    }
}

type Row<T> = Result<(Vec<u8>, T), EngineError>;

/// An iterator that resolves the value pointers of a scan, reading adjacent values together.
pub struct ReadAhead<I> {
    rows: I,
    tables: Arc<FlushedTables>,
    table: Table,
    /// The rows that were read ahead from the underlying iterator `rows`, and have not been returned to the caller yet.
    read_ahead_rows: VecDeque<Row<ValueOrPointer>>,
    /// The size in rows of the next look-ahead window.
    next_window_rows: usize,
    buffer: Vec<u8>,
}

impl<I: Iterator<Item = Row<ValueOrPointer>>> ReadAhead<I> {
    pub fn new(rows: I, tables: Arc<FlushedTables>, table: Table) -> Self {
        ReadAhead { rows, tables, table, read_ahead_rows: VecDeque::new(), next_window_rows: 1, buffer: Vec::new() }
    }

    /// Fills the look-ahead window, starting with `first`. Returns the value pointers in it, each with the index of its
    /// row.
    fn fill_read_ahead_rows(&mut self, first: Row<ValueOrPointer>) -> Vec<(ValuePointer, usize)> {
        let mut pointers = Vec::with_capacity(self.next_window_rows.min(READ_AHEAD_ROWS_MAX));
        let mut bytes = 0;
        for row in std::iter::once(first).chain(&mut self.rows).take(self.next_window_rows) {
            let has_failed = row.is_err();
            match &row {
                Ok((_, ValueOrPointer::Pointer(pointer))) => {
                    pointers.push((*pointer, self.read_ahead_rows.len()));
                    bytes += u64::from(pointer.value_bytes);
                }
                Ok((_, ValueOrPointer::Value(value))) => bytes += value.len() as u64,
                Err(_) => {}
            }
            self.read_ahead_rows.push_back(row);
            if has_failed || bytes >= READ_AHEAD_BYTES_MAX.get() {
                break;
            }
        }
        self.next_window_rows = self.next_window_rows.max(READ_AHEAD_ROWS_MAX.min(2 * self.next_window_rows));
        pointers
    }

    /// Reads the values that `pointers` refer to from the value log, and puts them in place of the pointers in the rows
    /// that were read ahead. Uncached values are read only if the current thread may block.
    fn resolve_value_pointers(&mut self, mut pointers: Vec<(ValuePointer, usize)>) -> Result<(), EngineError> {
        let end = |pointer: &ValuePointer| pointer.offset + u64::from(pointer.value_bytes);
        // Do not read very large values ahead. They would have to be copied out of a combined read, which reading each
        // one individually avoids.
        pointers.retain(|(pointer, _)| u64::from(pointer.value_bytes) < READ_AHEAD_BYTES_MAX.get());
        pointers.sort_unstable_by_key(|(pointer, _)| pointer.offset);
        let mut cold_runs = Vec::new();
        let runs =
            pointers.chunk_by(|(a, _), (b, _)| (end(a)..=end(a) + COALESCED_READ_GAP_BYTES_MAX).contains(&b.offset));
        for run in runs {
            if !self.read_adjacent_values(run, false)? {
                cold_runs.push(run);
            }
        }
        if cold_runs.is_empty() || ReadBlockingMode::for_table(self.table) != ReadBlockingMode::Blocking {
            return Ok(());
        }
        self.next_window_rows = (2 * self.next_window_rows).clamp(READ_AHEAD_ROWS_MAX, UNCACHED_READ_AHEAD_ROWS_MAX);
        // Once a scan has proved to be long, read ahead further in the value log, because the values of its later rows
        // are stored right after the values that it reads now.
        let bytes_min = if self.next_window_rows == UNCACHED_READ_AHEAD_ROWS_MAX { VALUE_READ_AHEAD_BYTES } else { 0 };
        for run in &cold_runs {
            let start = run[0].0.offset;
            self.tables.expect_value_log().read_ahead(start, bytes_min.max(end(&run[run.len() - 1].0) - start));
        }
        cold_runs.into_iter().try_for_each(|run| self.read_adjacent_values(run, true).map(drop))
    }

    /// Reads the values that `run` points to, which are adjacent in the value log, with one system call. In the rows
    /// that the scan has read ahead, each value that is intact then replaces its pointer. Returns false if the values
    /// are not in the page cache and `may_block` is false.
    fn read_adjacent_values(&mut self, run: &[(ValuePointer, usize)], may_block: bool) -> Result<bool, EngineError> {
        let first = &run[0].0;
        let last = &run[run.len() - 1].0;
        probe!(Engine, run.len() > 1, "a scan reads several long values at once");
        let length = (last.offset - first.offset) as usize + last.value_bytes as usize;
        self.buffer.resize(self.buffer.len().max(length), 0);
        let log = self.tables.expect_value_log();
        let buffer = &mut self.buffer[..length];
        let read = match may_block {
            true => Some(log.read_at(first.offset, buffer)?),
            false => log.read_cached_at(first.offset, buffer)?,
        };
        if read != Some(true) {
            return Ok(read.is_some());
        }
        for (pointer, index) in run {
            let Ok((key, stored)) = &mut self.read_ahead_rows[*index] else { unreachable!("this row has a pointer") };
            let value = &buffer[(pointer.offset - first.offset) as usize..][..pointer.value_bytes as usize];
            if pointer.matches_hash(key, value) {
                // Copy the value: a slice would pin the whole buffer, while the memory budget for responses counts only
                // the value.
                *stored = ValueOrPointer::Value(Bytes::copy_from_slice(value));
            }
        }
        Ok(true)
    }

    fn resolve_value_pointer(&self, (key, stored): (Vec<u8>, ValueOrPointer)) -> Row<Bytes> {
        let value = match stored {
            ValueOrPointer::Value(value) => value,
            ValueOrPointer::Pointer(pointer) => self.tables.expect_value_log().read(self.table, &key, &pointer)?,
        };
        Ok((key, value))
    }
}

impl<I: Iterator<Item = Row<ValueOrPointer>>> Iterator for ReadAhead<I> {
    type Item = Row<Bytes>;

    fn next(&mut self) -> Option<Row<Bytes>> {
        if self.read_ahead_rows.is_empty() {
            let pointers = match self.rows.next()? {
                Ok((key, ValueOrPointer::Value(value))) => return Some(Ok((key, value))),
                first => self.fill_read_ahead_rows(first),
            };
            if let Err(error) = self.resolve_value_pointers(pointers) {
                return Some(Err(error));
            }
        }
        self.read_ahead_rows.pop_front().map(|row| self.resolve_value_pointer(row?))
    }
}
