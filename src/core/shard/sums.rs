//! Shard stats: the size and checksum of a set of rows. Both are independent of the order of writes, and can be added
//! and subtracted, so they are maintained incrementally.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::{Row, row::value_bytes};
use crate::engine::{EngineError, row_hash};

/// The total size and the checksum of a set of rows.
#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sums {
    /// The total size of keys and values in bytes. Wraps around when it represents a negative difference.
    pub bytes: u64,
    /// The checksum: the wrapping sum of a hash of each key and its row.
    pub content: u64,
}

impl fmt::Debug for Sums {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Print as signed, because a negative difference is stored wrapped around.
        write!(f, "{} bytes (content {:016x})", self.bytes.cast_signed(), self.content)
    }
}

impl Sums {
    /// Computes the stats of one encoded row. The row header counts towards the checksum, but not the size.
    pub fn of(key: &[u8], row: &[u8]) -> Sums {
        Sums::of_parts(key, row, value_bytes(row))
    }

    /// Computes the stats of one row that is already decoded, which avoids decoding `bytes` again.
    pub(super) fn of_decoded(key: &[u8], bytes: &[u8], row: &Row) -> Sums {
        Sums::of_parts(key, bytes, row.content.as_ref().map_or(0, |content| content.value.len()))
    }

    /// Computes the stats of one encoded row whose value has `value_bytes` bytes.
    pub(super) fn of_parts(key: &[u8], row: &[u8], value_bytes: usize) -> Sums {
        Sums { bytes: (key.len() + value_bytes) as u64, content: row_hash(key, row) }
    }

    /// Adds up the stats of all rows that a scan returns.
    pub fn count<R: AsRef<[u8]>>(
        rows: impl Iterator<Item = Result<(Vec<u8>, R), EngineError>>,
    ) -> Result<Sums, EngineError> {
        rows.into_iter().try_fold(Sums::default(), |sums, row| {
            let (key, value) = row?;
            Ok(sums.plus(Sums::of(&key, value.as_ref())))
        })
    }

    /// Returns the combined stats of both sets of rows.
    pub fn plus(self, other: Sums) -> Sums {
        Sums { bytes: self.bytes.wrapping_add(other.bytes), content: self.content.wrapping_add(other.content) }
    }

    /// Returns these stats without the rows of `other`.
    pub fn minus(self, other: Sums) -> Sums {
        Sums { bytes: self.bytes.wrapping_sub(other.bytes), content: self.content.wrapping_sub(other.content) }
    }
}

#[cfg(test)]
mod tests {
    use super::Sums;

    #[test]
    fn a_difference_below_zero_is_shown_as_one() {
        let (small, large) = (Sums { bytes: 20, content: 1 }, Sums { bytes: 163, content: 1 });
        assert_eq!(format!("{:?}", small.minus(large)), "-143 bytes (content 0000000000000000)");
    }
}
