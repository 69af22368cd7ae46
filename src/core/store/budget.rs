//! A limit on background work in one turn, so that a large replica does not hold up the store.

use crate::{
    engine::{Batch, EngineError, Table},
    planted,
    threshold::{Threshold, threshold},
};

/// Rows that one turn touches.
pub(super) const SLICE_ROWS: Threshold<usize> = threshold!("slice-rows", 2048);

/// The rest of a turn's budget.
pub struct Budget {
    bytes: u64,
    rows: usize,
}

impl Budget {
    /// A budget of `bytes`, and of a fixed number of rows.
    pub fn of_bytes(bytes: u64) -> Budget {
        Budget { bytes, rows: SLICE_ROWS.get() }
    }

    /// Counts a row of `bytes`. The last row may exceed the budget.
    pub fn take(&mut self, bytes: usize) {
        self.bytes = self.bytes.saturating_sub(bytes as u64);
        self.rows = self.rows.saturating_sub(1);
    }

    /// Counts so many rows that were only looked at.
    pub fn take_rows(&mut self, rows: usize) {
        self.rows = self.rows.saturating_sub(rows);
    }

    pub fn rows_left(&self) -> usize {
        self.rows
    }

    /// Whether the rest must wait for another turn.
    pub fn is_over(&self) -> bool {
        self.bytes == 0 || self.rows == 0
    }
}

/// Rows, and the key of the next one.
type Slice<T> = (Vec<(Vec<u8>, T)>, Option<Vec<u8>>);

/// The first rows of a scan, as many as the budget allows.
pub(super) fn slice<T>(
    scan: impl Iterator<Item = Result<(Vec<u8>, T), EngineError>>,
    bytes_of: fn(&T) -> usize,
    budget: &mut Budget,
) -> Result<Slice<T>, EngineError> {
    let mut rows = Vec::new();
    for row in scan {
        let (key, value) = row?;
        if budget.is_over() {
            return Ok((rows, Some(key)));
        }
        budget.take(key.len() + bytes_of(&value));
        rows.push((key, value));
    }
    Ok((rows, None))
}

/// Removes rows from `start` on, as many as the budget allows. Gives the key of the next one.
pub(super) fn clear(
    table: Table,
    start: &[u8],
    end: &[u8],
    batch: &mut Batch,
    budget: &mut Budget,
) -> Result<Option<Vec<u8>>, EngineError> {
    planted!(SweepNeedsValue, batch.scan_glimpses(table, start, end)?.try_for_each(|row| row.map(drop))?);
    let lengths = batch.scan_glimpses(table, start, end)?.map(|row| match row {
        // The glimpse of a locked row reads its value.
        Err(EngineError::DamagedValue(key)) => Ok((key.into(), 0)),
        row => row.map(|(key, glimpse)| (key, glimpse.bytes())),
    });
    let (rows, rest) = slice(lengths, |bytes| *bytes, budget)?;
    rows.into_iter().for_each(|(key, _)| batch.delete(table, key));
    Ok(rest)
}
