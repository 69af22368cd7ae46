//! A lock or a new TTL changes the head of a row, and leaves its value alone. A long row then stays as it is, and its new
//! head goes to [`Table::Heads`] under the same key. Reads join the two, so only the engine knows of this.
//!
//! ```text
//! format 13, for locks     length of the value, head
//! format 15                length of the value with HAS_HASH, hash of the joined row, head
//! ```
//!
//! The head of a TTL *lasts*, so it has the hash: a write, a sweep or a scan for keys then reads no value, as without it.
//!
//! Invariant: a row in `heads` has a row in `data`, and is removed by the batch that changes that row
//! (test `rows_read_as_they_were_written_over_flushes_and_starts`).

use bytes::Bytes;

use super::{EngineError, Outline, Table, tree::flushed::Scanned};
use crate::threshold::{Threshold, threshold};

/// A shorter value is written again, which costs less than a second row.
pub(super) const VALUE_BYTES_MIN: Threshold<usize> = threshold!("head-value-bytes", 128);
/// The same for a head that lasts. Heads are not deferred, so each may cost a page of the tree.
pub(crate) const LASTING_VALUE_BYTES_MIN: Threshold<usize> = threshold!("lasting-head-value-bytes", 2048);

/// Set in the length of the value if a hash follows.
const HAS_HASH: u32 = 1 << 31;

/// A row of [`Table::Heads`].
pub(super) struct NewHead<'a> {
    value_bytes: usize,
    hash: Option<u64>,
    head: &'a [u8],
}

impl NewHead<'_> {
    /// The head of `row`, which ends in a value of `value_bytes`.
    pub fn split_off(row: &[u8], value_bytes: usize, hash: u64) -> Bytes {
        let length = value_bytes as u32 | HAS_HASH;
        [&length.to_le_bytes()[..], &hash.to_le_bytes(), &row[..row.len() - value_bytes]].concat().into()
    }

    pub fn parse(stored: &[u8]) -> Option<NewHead<'_>> {
        let (length, rest) = stored.split_first_chunk()?;
        let length = u32::from_le_bytes(*length);
        let value_bytes = (length & !HAS_HASH) as usize;
        if length & HAS_HASH == 0 {
            return Some(NewHead { value_bytes, hash: None, head: rest });
        }
        let (hash, head) = rest.split_first_chunk()?;
        Some(NewHead { value_bytes, hash: Some(u64::from_le_bytes(*hash)), head })
    }

    /// That of the joined row, with zeros for the first bytes of the value. `None` before format 15.
    pub fn outline(&self) -> Option<Outline> {
        let start = std::array::from_fn(|at| self.head.get(at).copied().unwrap_or(0));
        Some(Outline { start, bytes: self.head.len() + self.value_bytes, hash: self.hash? })
    }

    fn join(&self, row: &[u8]) -> Option<Bytes> {
        Some([self.head, &row[row.len().checked_sub(self.value_bytes)?..]].concat().into())
    }
}

/// The row of `key` with its newer head; `None` if it has no such head. `stored` reads a row as its table has it.
pub(super) fn joined<T: Scanned>(
    key: &[u8],
    stored: impl Fn(Table, &[u8]) -> Result<Option<Bytes>, EngineError>,
) -> Result<Option<T>, EngineError> {
    let Some(head) = stored(Table::Heads, key)? else { return Ok(None) };
    let damaged = || EngineError::Damaged("the newer head of a row does not fit its value".into());
    let head = NewHead::parse(&head).ok_or_else(damaged)?;
    if let Some(row) = head.outline().and_then(T::of_outline) {
        return Ok(Some(row));
    }
    Ok(Some(stored(Table::Data, key)?.and_then(|row| head.join(&row)).ok_or_else(damaged)?.into()))
}
