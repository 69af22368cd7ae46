//! A lock changes the head of a row, and leaves its value alone. In format 13 a long row then stays as it is, and its
//! new head goes to [`Table::Heads`] under the same key. Reads join the two, so only the engine knows of this.
//!
//! ```text
//! row in `heads`    length of the value, head
//! ```
//!
//! Invariant: a row in `heads` has a row in `data`, and is removed by the batch that changes that row
//! (test `rows_read_as_they_were_written_over_flushes_and_starts`).

use bytes::Bytes;

use super::{EngineError, Table, tree::flushed::Scanned};
use crate::threshold::{Threshold, threshold};

/// A shorter value is written again, which costs less than a second row.
pub(super) const VALUE_BYTES_MIN: Threshold<usize> = threshold!("head-value-bytes", 128);

/// The row in `heads` for `row`, which ends in a value of `value_bytes`.
pub(super) fn split_off(row: &[u8], value_bytes: usize) -> Bytes {
    [&(value_bytes as u32).to_le_bytes(), &row[..row.len() - value_bytes]].concat().into()
}

/// The row of `key` with its newer head; `None` if it has no such head. `stored` reads a row as its table has it.
pub(super) fn joined<T: Scanned>(
    key: &[u8],
    stored: impl Fn(Table, &[u8]) -> Result<Option<Bytes>, EngineError>,
) -> Result<Option<T>, EngineError> {
    let Some(head) = stored(Table::Heads, key)? else { return Ok(None) };
    match stored(Table::Data, key)?.and_then(|row| join(&head, &row)) {
        Some(row) => Ok(Some(row.into())),
        None => Err(EngineError::Damaged("the head of a locked row does not fit its value".into())),
    }
}

fn join(head: &[u8], row: &[u8]) -> Option<Bytes> {
    let (value_bytes, head) = head.split_first_chunk()?;
    let start = row.len().checked_sub(u32::from_le_bytes(*value_bytes) as usize)?;
    Some([head, &row[start..]].concat().into())
}
