//! The [deferred](crate::engine::tree::deferred) rows on disk. Each flush saves its own rows as a run, and the first
//! and last keys of its slice. From these a start finds the rows that still wait. Without the slices it would begin
//! their round anew, and a node that restarts more often than it ends a round would never free a run or an extent.
//!
//! Invariants:
//! - redb has the runs of all flushes from that of the oldest deferred row on (asserted in `tree/audit.rs`);
//! - a slice counts only beside the last piece of its own run. A build that knows no slices leaves them behind when it
//!   removes runs, and may use their numbers again (by construction).

use std::{cmp::Reverse, collections::BTreeMap};

use bytes::{Buf as _, Bytes, BytesMut};
use redb::{ReadOnlyTable, ReadTransaction, ReadableTable as _, TableDefinition, TableError, WriteTransaction};

use crate::{
    engine::{
        Table,
        key::Key,
        numbers::FlushNumber,
        tree::{
            cold_pages::OnMiss,
            deferred::{Deferred, Row, Run, Span},
            rows,
        },
    },
    planted,
    threshold::{Threshold, threshold},
};

/// The runs, by flush and piece.
pub const RUNS: TableDefinition<(u64, u32), &[u8]> = TableDefinition::new("runs");
/// The round after each flush, and the spans of its slice.
pub const SLICES: TableDefinition<u64, (u64, Vec<Keys>)> = TableDefinition::new("slices");

type Keys = (&'static [u8], &'static [u8]);

/// Bytes of a piece of a run. redb rounds a page up to a power of two.
const PIECE_BYTES: Threshold<usize> = threshold!("run-piece-bytes", (64 << 10) - 64);
/// The number of an empty piece, which says that the flush has saved its slice.
pub const LAST_PIECE: u32 = u32::MAX;
/// Pieces of a run whose reads are under way at once.
const PIECES_AHEAD: u32 = 32;

/// The last flush that has saved a run.
pub fn last(transaction: &ReadTransaction) -> Result<FlushNumber, redb::Error> {
    Ok(FlushNumber(transaction.open_table(RUNS)?.last()?.map_or(0, |(key, _)| key.value().0)))
}

/// The deferred rows of a file; `None` if its runs have more than `bytes_max` bytes.
pub fn open(transaction: &ReadTransaction, mut bytes_max: usize) -> Result<Option<Deferred>, redb::Error> {
    let (table, mut encoded, mut sliced) = (transaction.open_table(RUNS)?, BTreeMap::<_, Vec<u8>>::new(), Vec::new());
    for piece in table.iter()? {
        let (key, piece) = piece?;
        let (flush, nth) = key.value();
        let is_sliced = nth == LAST_PIECE;
        planted!(ForgetSlices, let is_sliced = false);
        if is_sliced {
            sliced.push(flush);
        }
        if nth.is_multiple_of(PIECES_AHEAD) && piece.value().len() == PIECE_BYTES.get() {
            for next in nth + 1..=nth + PIECES_AHEAD {
                OnMiss::ReadAhead.run(|| table.get((flush, next))).transpose()?;
            }
        }
        let Some(bytes_left) = bytes_max.checked_sub(piece.value().len()) else { return Ok(None) };
        bytes_max = bytes_left;
        encoded.entry(FlushNumber(flush)).or_default().extend_from_slice(piece.value());
        // Growing vectors would take up to twice the memory.
        encoded.range_mut(..FlushNumber(flush)).next_back().into_iter().for_each(|(_, run)| run.shrink_to_fit());
    }
    let runs = encoded.into_iter().map(|(flush, bytes)| Run::decode(flush, bytes).ok_or_else(ends_inside_row));
    waiting(transaction, runs.collect::<Result<_, _>>()?, &sliced).map(Some)
}

fn ends_inside_row() -> redb::Error {
    redb::Error::Corrupted("a run ends inside a row".into())
}

/// The rows of `runs` that no later run has replaced, and that no slice of the `sliced` flushes has moved.
pub fn waiting(transaction: &ReadTransaction, runs: Vec<Run>, sliced: &[u64]) -> Result<Deferred, redb::Error> {
    let table = match transaction.open_table(SLICES) {
        Err(TableError::TableDoesNotExist(_)) => return Ok(Deferred::of_runs(runs, &[], FlushNumber(0))),
        table => table?,
    };
    let (mut slices, mut round) = (Vec::new(), 0);
    for &flush in sliced {
        let Some(slice) = table.get(flush)? else { continue };
        let (after, spans) = slice.value();
        round = after;
        slices.extend(spans.into_iter().map(|(first, last)| (FlushNumber(flush), (Key::new(first), Key::new(last)))));
    }
    Ok(Deferred::of_runs(runs, &slices, FlushNumber(round)))
}

/// The newest row of each key in the runs of a file, ascending. It keeps about one piece of each run in memory.
pub struct Merge {
    /// The next row of each run, by its key and the newest run first.
    next: BTreeMap<(Key, Reverse<u64>), (Option<Bytes>, Reader)>,
}

/// The rest of a run.
#[derive(Default)]
struct Reader {
    bytes: BytesMut,
    next_piece: u32,
}

impl Merge {
    pub fn new(transaction: &ReadTransaction) -> Result<Merge, redb::Error> {
        let (table, mut merge, mut first) = (transaction.open_table(RUNS)?, Merge { next: BTreeMap::new() }, 0);
        while let Some((key, _)) = table.range((first, 0)..)?.next().transpose()? {
            let (flush, _) = key.value();
            merge.advance(&table, flush, Reader::default())?;
            first = flush + 1;
        }
        Ok(merge)
    }

    /// The next rows, `rows_max` at most. `transaction` may be a later one with the same runs.
    pub fn take(&mut self, transaction: &ReadTransaction, rows_max: usize) -> Result<Vec<rows::Row>, redb::Error> {
        let (table, mut rows) = (transaction.open_table(RUNS)?, Vec::<rows::Row>::new());
        while let Some(first) = self.next.first_entry() {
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

    /// Lists the next row of the run of `flush`, if there is one.
    fn advance(
        &mut self,
        table: &ReadOnlyTable<(u64, u32), &[u8]>,
        flush: u64,
        mut reader: Reader,
    ) -> Result<(), redb::Error> {
        loop {
            if let Some(row) = Row::take(&mut &reader.bytes[..]) {
                let (key, value) = (Key::new(row.key), row.value.map(Bytes::copy_from_slice));
                reader.bytes.advance(row.bytes());
                self.next.insert((key, Reverse(flush)), (value, reader));
                return Ok(());
            }
            let Some(piece) = table.get((flush, reader.next_piece))? else {
                return if reader.bytes.is_empty() { Ok(()) } else { Err(ends_inside_row()) };
            };
            reader.bytes.extend_from_slice(piece.value());
            reader.next_piece += 1;
        }
    }
}

/// Saves the run and the slice of `flush`, in the transaction that completes the slice.
pub fn save(
    FlushNumber(flush): FlushNumber,
    run: &Run,
    (FlushNumber(round), slice): (FlushNumber, &[Span]),
    transaction: &WriteTransaction,
) -> Result<(), redb::Error> {
    let mut runs = transaction.open_table(RUNS)?;
    for (nth, piece) in (0..).zip(run.encoded().chunks(PIECE_BYTES.get())) {
        runs.insert((flush, nth), piece)?;
    }
    if !slice.is_empty() {
        runs.insert((flush, LAST_PIECE), &[][..])?;
        let spans = Vec::from_iter(slice.iter().map(|(first, last)| (&first[..], &last[..])));
        transaction.open_table(SLICES)?.insert(flush, (round, spans))?;
    }
    Ok(())
}

/// Removes the runs and slices of the flushes before this one.
pub fn remove_before(FlushNumber(flush): FlushNumber, transaction: &WriteTransaction) -> Result<(), redb::Error> {
    let (mut runs, mut slices) = (transaction.open_table(RUNS)?, transaction.open_table(SLICES)?);
    while runs.first()?.is_some_and(|(key, _)| key.value().0 < flush) {
        runs.pop_first()?;
    }
    while slices.first()?.is_some_and(|(key, _)| key.value() < flush) {
        slices.pop_first()?;
    }
    Ok(())
}
