//! The [deferred](crate::engine::tree::deferred) rows on disk. Each flush saves its own rows as a run, and the first and last keys of
//! its slice. From these a start finds the rows that still wait. Without the slices it would begin their round anew,
//! and a node that restarts more often than it ends a round would never free a run or an extent.
//!
//! Invariants:
//! - redb has the runs of all flushes from that of the oldest deferred row on (asserted in `tree/audit.rs`);
//! - a slice counts only beside the last piece of its own run. A build that knows no slices leaves them behind when it
//!   removes runs, and may use their numbers again (by construction).

use redb::{ReadTransaction, ReadableTable as _, TableDefinition, TableError, WriteTransaction};

use crate::{
    engine::{
        numbers::FlushNumber,
        tree::deferred::{Deferred, Row, Span},
    },
    planted,
    probe::probe,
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

/// The deferred rows of a file, and the number of its last run.
pub fn open(transaction: &ReadTransaction) -> Result<(Deferred, FlushNumber), redb::Error> {
    let (mut bytes, mut sliced, mut last) = (Vec::new(), Vec::new(), 0);
    for piece in transaction.open_table(RUNS)?.iter()? {
        let (key, piece) = piece?;
        let (flush, nth) = key.value();
        let is_sliced = nth == LAST_PIECE;
        planted!(ForgetSlices, let is_sliced = false);
        if is_sliced {
            sliced.push(flush);
        }
        bytes.extend_from_slice(piece.value());
        last = flush;
    }
    let (mut rest, mut rows) = (&bytes[..], Vec::new());
    while !rest.is_empty() {
        rows.push(Row::take(&mut rest).ok_or_else(|| redb::Error::Corrupted("a run ends inside a row".into()))?);
    }
    Ok((waiting(transaction, rows, &sliced)?, FlushNumber(last)))
}

/// Those `rows` of the runs that no later run has replaced, and no slice of these flushes has moved.
pub fn waiting(transaction: &ReadTransaction, mut rows: Vec<Row>, sliced: &[u64]) -> Result<Deferred, redb::Error> {
    rows.sort_by_key(|row| (row.key, std::cmp::Reverse(row.flush)));
    rows.dedup_by_key(|row| row.key);
    let (are_moved, round) = moved(transaction, &rows, sliced)?;
    probe!(Engine, are_moved.contains(&true), "a start goes on with the round of the slices");
    let mut deferred = Deferred::default();
    deferred.round = FlushNumber(round);
    deferred.extend(rows.into_iter().zip(are_moved).filter_map(|(row, is_moved)| (!is_moved).then_some(row)));
    Ok(deferred)
}

/// For each row: whether the slice of one of these flushes has taken it into the tree. And the last round.
fn moved(transaction: &ReadTransaction, rows: &[Row], flushes: &[u64]) -> Result<(Vec<bool>, u64), redb::Error> {
    let (mut are_moved, mut round) = (vec![false; rows.len()], 0);
    let slices = match transaction.open_table(SLICES) {
        Err(TableError::TableDoesNotExist(_)) => return Ok((are_moved, round)),
        slices => slices?,
    };
    for &flush in flushes {
        let Some(slice) = slices.get(flush)? else { continue };
        let (after, spans) = slice.value();
        round = after;
        for (first, last) in spans {
            for nth in rows.partition_point(|row| row.key < first)..rows.partition_point(|row| row.key <= last) {
                are_moved[nth] |= rows[nth].flush <= FlushNumber(flush);
                planted!(SliceCoversLater, are_moved[nth] = true);
            }
        }
    }
    Ok((are_moved, round))
}

/// Saves the run and the slice of `flush`, in the transaction that completes the slice.
pub fn save(
    FlushNumber(flush): FlushNumber,
    run: &Deferred,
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
