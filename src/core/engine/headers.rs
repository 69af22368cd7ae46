//! Updates the header of a long row without rewriting its value. Taking a lock or setting a TTL changes only the
//! header, so the row stays as it is and the new header is stored in [`Table::Headers`] under the same key. Reads
//! combine the two, so the split is invisible outside the engine.
//!
//! ```text
//! format 13, for locks     length of the value, header
//! format 15                length of the value with HAS_HASH_FLAG, hash of the combined row, header
//! ```
//!
//! A header written for a TTL is *long-lived*: it may stay indefinitely. It includes the hash of the combined row, so
//! that writes, TTL sweeps and key-only scans still need not read the value.
//!
//! Invariant: every row in [`Table::Headers`] has a row in [`Table::Data`], and is deleted by any batch that changes
//! that row (test `rows_read_as_they_were_written_over_flushes_and_starts`).

use bytes::Bytes;

use super::{EngineError, Table, ValueSummary, tree::flushed::FromStoredValue};
use crate::threshold::{Threshold, threshold};

/// Minimum value size for which a changed header is stored separately. Rewriting a shorter value costs less than a
/// second row.
pub(super) const SEPARATE_HEADER_VALUE_BYTES_MIN: Threshold<usize> = threshold!("head-value-bytes", 128);
/// The minimum value size, in bytes, at which a lasting change to a row's header (such as a new TTL) is stored in a
/// separate row instead of rewriting the value. The threshold is high because a separate header is costly to flush: it
/// goes straight to the B-tree instead of waiting in a sorted run, and so may dirty a page of its own.
pub(crate) const LONG_LIVED_HEADER_VALUE_BYTES_MIN: Threshold<usize> = threshold!("lasting-head-value-bytes", 2048);

/// Flag set in the encoded value length if a hash follows it.
const HAS_HASH_FLAG: u32 = 1 << 31;

/// A decoded row of [`Table::Headers`]: a data row's newer header (its metadata, such as the TTL), which supersedes the
/// one stored with the value.
pub(super) struct HeaderUpdate<'a> {
    value_bytes: usize,
    row_hash: Option<u64>,
    header: &'a [u8],
}

impl HeaderUpdate<'_> {
    /// Encodes the entry of [`Table::Headers`] that stores the header of `row` separately from its value. The value is
    /// the last `value_bytes` bytes of `row`, and the header is everything before it.
    pub fn encode(row: &[u8], value_bytes: usize, hash: u64) -> Bytes {
        let length = value_bytes as u32 | HAS_HASH_FLAG;
        [&length.to_le_bytes()[..], &hash.to_le_bytes(), &row[..row.len() - value_bytes]].concat().into()
    }

    pub fn parse(stored: &[u8]) -> Option<HeaderUpdate<'_>> {
        let (length, rest) = stored.split_first_chunk()?;
        let length = u32::from_le_bytes(*length);
        let value_bytes = (length & !HAS_HASH_FLAG) as usize;
        if length & HAS_HASH_FLAG == 0 {
            return Some(HeaderUpdate { value_bytes, row_hash: None, header: rest });
        }
        let (hash, header) = rest.split_first_chunk()?;
        Some(HeaderUpdate { value_bytes, row_hash: Some(u64::from_le_bytes(*hash)), header })
    }

    /// Returns the summary (first bytes, length and hash) of the row that consists of this header followed by the
    /// stored value. The value is not read, so if the header is shorter than the summary's prefix, the rest of the
    /// prefix is zeros. Returns `None` for a header written before format 15, which has no hash.
    pub fn value_summary(&self) -> Option<ValueSummary> {
        let prefix = std::array::from_fn(|at| self.header.get(at).copied().unwrap_or(0));
        Some(ValueSummary { prefix, value_bytes: self.header.len() + self.value_bytes, hash: self.row_hash? })
    }

    /// Returns a copy of the encoded `row` in which this header replaces the old one, and the value is unchanged.
    /// Returns `None` if `row` is too short to contain the value.
    fn replace_row_header(&self, row: &[u8]) -> Option<Bytes> {
        Some([self.header, &row[row.len().checked_sub(self.value_bytes)?..]].concat().into())
    }
}

/// Returns the row of `key` with its header replaced by the update in [`Table::Headers`], or `None` if that table has
/// no update for the key. `stored` reads a raw row from a table.
pub(super) fn read_with_header<T: FromStoredValue>(
    key: &[u8],
    stored: impl Fn(Table, &[u8]) -> Result<Option<Bytes>, EngineError>,
) -> Result<Option<T>, EngineError> {
    let Some(header) = stored(Table::Headers, key)? else { return Ok(None) };
    let corruption_error = || EngineError::CorruptRow("the updated header of a row does not match its value".into());
    let header = HeaderUpdate::parse(&header).ok_or_else(corruption_error)?;
    if let Some(row) = header.value_summary().and_then(T::from_summary) {
        return Ok(Some(row));
    }
    Ok(Some(
        stored(Table::Data, key)?.and_then(|row| header.replace_row_header(&row)).ok_or_else(corruption_error)?.into(),
    ))
}
