//! Persists the [deferred](crate::engine::tree::deferred) rows, which are flushed but not yet merged into the B-tree,
//! in redb. Each flush saves its own rows as a sorted *run*. It also saves the first and last keys of its *slice*, the
//! adjacent deferred rows that it merges into the B-tree. From runs and slices, startup reconstructs which rows are
//! still deferred.
//!
//! Successive slices sweep the key space. Without the stored slices, every startup would begin a new sweep, and a node
//! that restarts more often than it completes a sweep would never free a run or a value log extent.
//!
//! Invariants:
//! - redb holds the runs of all flushes, starting with the one that wrote the oldest deferred row (asserted in
//!   `tree/audit.rs`);
//! - a stored slice is valid only if its run has the end marker. Older builds that did not know about slices left them
//!   behind when they removed runs, and may have reused their flush numbers (by construction).

use std::{cmp::Reverse, collections::BTreeMap};

use bytes::{Buf as _, Bytes, BytesMut};
use redb::{ReadOnlyTable, ReadTransaction, ReadableTable as _, TableDefinition, TableError, WriteTransaction};

use crate::{
    engine::{
        Table,
        key::Key,
        numbers::FlushNumber,
        tree::{
            cold_pages::CacheMissPolicy,
            deferred::{DeferredRow, DeferredRows, InclusiveKeyRange, SortedRun},
            rows,
        },
    },
    threshold::{Threshold, threshold},
};

/// The redb table that holds the sorted runs in chunks, keyed by flush number and chunk number.
pub const SORTED_RUNS_TABLE: TableDefinition<(u64, u32), &[u8]> = TableDefinition::new("runs");
/// The redb table that records how far the sorted runs have been merged into the B-tree. Flushes merge them piece by
/// piece, in a sweep over the key space. The table's key is a flush number. Its value is the number of the flush that
/// started the current sweep ([`DeferredRows::current_sweep_first_flush`]), and the key ranges that this flush merged.
pub const RUN_MERGE_PROGRESS_TABLE: TableDefinition<u64, (u64, Vec<KeySpanBounds>)> = TableDefinition::new("slices");

type KeySpanBounds = (&'static [u8], &'static [u8]);

/// The size in bytes of a stored chunk of a run. It is slightly below a power of two, because redb rounds a page up to
/// one.
const RUN_CHUNK_BYTES: Threshold<usize> = threshold!("run-piece-bytes", (64 << 10) - 64);
/// The chunk number of an empty chunk that is appended to a stored sorted run. Its presence records that the run's
/// flush also saved a row in [`RUN_MERGE_PROGRESS_TABLE`].
pub const END_MARKER_CHUNK: u32 = u32::MAX;
/// The number of chunks that are read ahead when a run is loaded.
const READ_AHEAD_CHUNKS: u32 = 32;

/// Returns the number of the last flush that saved a sorted run, or zero if the file has no sorted runs.
pub fn last_run_flush_number(transaction: &ReadTransaction) -> Result<FlushNumber, redb::Error> {
    Ok(FlushNumber(transaction.open_table(SORTED_RUNS_TABLE)?.last()?.map_or(0, |(key, _)| key.value().0)))
}

/// Loads the rows that wait in the file's sorted runs to be merged into the B-tree. Returns `None` if the runs exceed
/// `bytes_max` bytes.
pub fn load_deferred_rows(
    transaction: &ReadTransaction,
    mut bytes_max: usize,
) -> Result<Option<DeferredRows>, redb::Error> {
    let (table, mut encoded, mut flushes_with_slice) =
        (transaction.open_table(SORTED_RUNS_TABLE)?, BTreeMap::<_, Vec<u8>>::new(), Vec::new());
    for chunk in table.iter()? {
        let (key, chunk) = chunk?;
        let (flush, nth) = key.value();
        if nth == END_MARKER_CHUNK {
            flushes_with_slice.push(flush);
        }
        if nth.is_multiple_of(READ_AHEAD_CHUNKS) && chunk.value().len() == RUN_CHUNK_BYTES.get() {
            for next in nth + 1..=nth + READ_AHEAD_CHUNKS {
                CacheMissPolicy::ReadPageInBackground.run_read_with_policy(|| table.get((flush, next))).transpose()?;
            }
        }
        let Some(bytes_left) = bytes_max.checked_sub(chunk.value().len()) else { return Ok(None) };
        bytes_max = bytes_left;
        encoded.entry(FlushNumber(flush)).or_default().extend_from_slice(chunk.value());
        // The previous sorted run is fully loaded now, so shrink its buffer. The spare capacity could otherwise double
        // the memory used.
        encoded.range_mut(..FlushNumber(flush)).next_back().into_iter().for_each(|(_, run)| run.shrink_to_fit());
    }
    let runs =
        encoded.into_iter().map(|(flush, bytes)| SortedRun::decode(flush, bytes).ok_or_else(truncated_run_error));
    load_unmerged_rows(transaction, runs.collect::<Result<_, _>>()?, &flushes_with_slice).map(Some)
}

fn truncated_run_error() -> redb::Error {
    redb::Error::Corrupted("a sorted run is truncated in the middle of a row".into())
}

/// Returns the rows of the sorted `runs` that still have to be merged into the B-tree. A row is left out if a later run
/// overwrites it, or if it has already been merged. `flushes_with_slice` lists the flushes that merged some rows, and
/// [`RUN_MERGE_PROGRESS_TABLE`] records the key ranges of those rows.
pub fn load_unmerged_rows(
    transaction: &ReadTransaction,
    runs: Vec<SortedRun>,
    flushes_with_slice: &[u64],
) -> Result<DeferredRows, redb::Error> {
    let table = match transaction.open_table(RUN_MERGE_PROGRESS_TABLE) {
        Err(TableError::TableDoesNotExist(_)) => return Ok(DeferredRows::from_runs(runs, &[], FlushNumber(0))),
        table => table?,
    };
    let mut slices = Vec::new();
    let mut sweep_first_flush = 0;
    for &flush in flushes_with_slice {
        let Some(slice) = table.get(flush)? else { continue };
        let (first_flush, ranges) = slice.value();
        sweep_first_flush = first_flush;
        slices.extend(ranges.into_iter().map(|(first, last)| (FlushNumber(flush), (Key::new(first), Key::new(last)))));
    }
    Ok(DeferredRows::from_runs(runs, &slices, FlushNumber(sweep_first_flush)))
}

/// A k-way merge over the stored runs, which yields the newest row of each key in ascending order. It keeps about one
/// chunk per run in memory.
pub struct RunMerger {
    /// The next row of each run, ordered by key and then newest run first.
    next_rows: BTreeMap<(Key, Reverse<u64>), (Option<Bytes>, RunReader)>,
}

/// The read position in a stored run: its buffered bytes, and the next chunk to load.
#[derive(Default)]
struct RunReader {
    bytes: BytesMut,
    next_chunk_number: u32,
}

impl RunMerger {
    pub fn new(transaction: &ReadTransaction) -> Result<RunMerger, redb::Error> {
        let table = transaction.open_table(SORTED_RUNS_TABLE)?;
        let mut merge = RunMerger { next_rows: BTreeMap::new() };
        let mut first = 0;
        while let Some((key, _)) = table.range((first, 0)..)?.next().transpose()? {
            let (flush, _) = key.value();
            merge.advance(&table, flush, RunReader::default())?;
            first = flush + 1;
        }
        Ok(merge)
    }

    /// Returns up to `rows_max` further rows from the merge of the sorted runs. `transaction` may be newer than the one
    /// passed to the previous call, as long as it contains the same sorted runs.
    pub fn take_next_rows(
        &mut self,
        transaction: &ReadTransaction,
        rows_max: usize,
    ) -> Result<Vec<rows::Row>, redb::Error> {
        let table = transaction.open_table(SORTED_RUNS_TABLE)?;
        let mut rows = Vec::<rows::Row>::new();
        while let Some(first) = self.next_rows.first_entry() {
            let is_replaced = rows.last().is_some_and(|(_, last, _)| *last == first.key().0);
            if rows.len() == rows_max && !is_replaced {
                break;
            }
            let ((key, Reverse(flush)), (value, reader)) = first.remove_entry();
            if !is_replaced {
                rows.push((Table::Data, key, value));
            }
            self.advance(&table, flush, reader)?;
        }
        Ok(rows)
    }

    /// Reads the next row of the sorted run of flush `flush`, if there is one, and adds it to the candidates for the
    /// next row of the merged output.
    fn advance(
        &mut self,
        table: &ReadOnlyTable<(u64, u32), &[u8]>,
        flush: u64,
        mut reader: RunReader,
    ) -> Result<(), redb::Error> {
        loop {
            if let Some(row) = DeferredRow::decode(&mut &reader.bytes[..]) {
                let key = Key::new(row.key);
                let value = row.value.map(Bytes::copy_from_slice);
                reader.bytes.advance(row.bytes());
                self.next_rows.insert((key, Reverse(flush)), (value, reader));
                return Ok(());
            }
            let Some(chunk) = table.get((flush, reader.next_chunk_number))? else {
                return if reader.bytes.is_empty() { Ok(()) } else { Err(truncated_run_error()) };
            };
            reader.bytes.extend_from_slice(chunk.value());
            reader.next_chunk_number += 1;
        }
    }
}

/// Saves the sorted run that `flush` has produced. Also saves `slice`, the key ranges whose rows this flush merges from
/// the sorted runs into the B-tree, and the number of the flush that began the current sweep (one pass of such slices
/// over the key space). Must be called in the transaction that finishes writing those rows.
pub fn save_sorted_run(
    FlushNumber(flush): FlushNumber,
    run: &SortedRun,
    (FlushNumber(sweep_first_flush), slice): (FlushNumber, &[InclusiveKeyRange]),
    transaction: &WriteTransaction,
) -> Result<(), redb::Error> {
    let mut runs = transaction.open_table(SORTED_RUNS_TABLE)?;
    for (nth, chunk) in (0..).zip(run.encoded().chunks(RUN_CHUNK_BYTES.get())) {
        runs.insert((flush, nth), chunk)?;
    }
    if !slice.is_empty() {
        runs.insert((flush, END_MARKER_CHUNK), &[][..])?;
        let ranges = Vec::from_iter(slice.iter().map(|(first, last)| (&first[..], &last[..])));
        transaction.open_table(RUN_MERGE_PROGRESS_TABLE)?.insert(flush, (sweep_first_flush, ranges))?;
    }
    Ok(())
}

/// Removes the sorted runs of all flushes before `flush`, and the records of which key ranges those flushes merged into
/// the B-tree.
pub fn remove_sorted_runs_before(
    FlushNumber(flush): FlushNumber,
    transaction: &WriteTransaction,
) -> Result<(), redb::Error> {
    let mut runs = transaction.open_table(SORTED_RUNS_TABLE)?;
    let mut slices = transaction.open_table(RUN_MERGE_PROGRESS_TABLE)?;
    while runs.first()?.is_some_and(|(key, _)| key.value().0 < flush) {
        runs.pop_first()?;
    }
    while slices.first()?.is_some_and(|(key, _)| key.value() < flush) {
        slices.pop_first()?;
    }
    Ok(())
}
