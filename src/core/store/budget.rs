//! Limits the background work of one ready cycle, so that a large replica does not stall the store.

use crate::{
    engine::{Batch, EngineError, Table},
    planted,
    threshold::{Threshold, threshold},
};

/// The maximum number of rows that a background task processes in one ready cycle.
pub(super) const ROWS_PER_CYCLE_MAX: Threshold<usize> = threshold!("slice-rows", 2048);

/// The bytes and rows that a background task may still process in this ready cycle.
pub struct CycleWorkBudget {
    bytes_left: u64,
    rows_left: usize,
}

impl CycleWorkBudget {
    /// Creates a budget of `bytes` bytes and [`ROWS_PER_CYCLE_MAX`] rows.
    pub fn with_bytes(bytes: u64) -> CycleWorkBudget {
        CycleWorkBudget { bytes_left: bytes, rows_left: ROWS_PER_CYCLE_MAX.get() }
    }

    /// Deducts one row of `bytes` bytes from the budget. A row that is larger than the remaining bytes is still
    /// allowed, and leaves the budget exhausted.
    pub fn charge_row(&mut self, bytes: usize) {
        self.bytes_left = self.bytes_left.saturating_sub(bytes as u64);
        self.rows_left = self.rows_left.saturating_sub(1);
    }

    /// Deducts `rows` from the rows left in the budget, but leaves the bytes unchanged. Used for rows that were only
    /// examined.
    pub fn charge_rows(&mut self, rows: usize) {
        self.rows_left = self.rows_left.saturating_sub(rows);
    }

    pub fn rows_left(&self) -> usize {
        self.rows_left
    }

    /// Returns whether the budget is exhausted, so that the remaining work must wait for another ready cycle.
    pub fn is_exhausted(&self) -> bool {
        self.bytes_left == 0 || self.rows_left == 0
    }
}

/// The rows read within a budget, and the key at which to resume if more remain.
type RowsAndResumeKey<T> = (Vec<(Vec<u8>, T)>, Option<Vec<u8>>);

/// Reads rows from `scan` until the budget is exhausted.
pub(super) fn read_within_budget<T>(
    scan: impl Iterator<Item = Result<(Vec<u8>, T), EngineError>>,
    bytes_of: fn(&T) -> usize,
    budget: &mut CycleWorkBudget,
) -> Result<RowsAndResumeKey<T>, EngineError> {
    let mut rows = Vec::new();
    for row in scan {
        let (key, value) = row?;
        if budget.is_exhausted() {
            return Ok((rows, Some(key)));
        }
        budget.charge_row(key.len() + bytes_of(&value));
        rows.push((key, value));
    }
    Ok((rows, None))
}

/// Deletes the rows from `start` to `end` until the budget is exhausted. Returns the key at which to resume, or `None`
/// if the range is now empty.
pub(super) fn delete_within_budget(
    table: Table,
    start: &[u8],
    end: &[u8],
    batch: &mut Batch,
    budget: &mut CycleWorkBudget,
) -> Result<Option<Vec<u8>>, EngineError> {
    planted!(CleanupFailsOnCorruptValue, batch.scan_previews(table, start, end)?.try_for_each(|row| row.map(drop))?);
    let lengths = batch.scan_previews(table, start, end)?.map(|row| match row {
        // `scan_previews` normally does not read long values, but it does for a locked row. If that value is corrupt,
        // delete the row anyway.
        Err(EngineError::CorruptValue(key)) => Ok((key.into(), 0)),
        row => row.map(|(key, preview)| (key, preview.full_row_bytes())),
    });
    let (rows, rest) = read_within_budget(lengths, |bytes| *bytes, budget)?;
    rows.into_iter().for_each(|(key, _)| batch.delete(table, key));
    Ok(rest)
}
