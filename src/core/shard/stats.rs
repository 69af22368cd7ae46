//! Shard stats: the size and checksum of a set of rows. Both are independent of the order of writes, and can be added
//! and subtracted, so they are maintained incrementally.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::{Row, row::value_bytes};
use crate::engine::{EngineError, row_hash};

/// The total size and the checksum of a set of rows.
#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardStats {
    /// The total size of keys and values in bytes. Wraps around when it represents a negative difference.
    pub bytes: u64,
    /// The checksum: the wrapping sum of a hash of each key and its row.
    pub checksum: u64,
}

impl fmt::Debug for ShardStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Print as signed, because a negative difference is stored wrapped around.
        write!(f, "{} bytes (content {:016x})", self.bytes.cast_signed(), self.checksum)
    }
}

impl ShardStats {
    /// Computes the stats of one encoded row. The row header counts towards the checksum, but not the size.
    pub fn from_row(key: &[u8], row: &[u8]) -> ShardStats {
        ShardStats::from_row_and_value_len(key, row, value_bytes(row))
    }

    /// Computes the stats of one row that is already decoded, which avoids decoding `bytes` again.
    pub(super) fn from_decoded_row(key: &[u8], bytes: &[u8], row: &Row) -> ShardStats {
        ShardStats::from_row_and_value_len(key, bytes, row.content.as_ref().map_or(0, |content| content.value.len()))
    }

    /// Computes the size and checksum that one row contributes to its shard's stats. `row` is the encoded row, and
    /// `value_bytes` is the length of the user's value in it.
    pub(super) fn from_row_and_value_len(key: &[u8], row: &[u8], value_bytes: usize) -> ShardStats {
        ShardStats { bytes: (key.len() + value_bytes) as u64, checksum: row_hash(key, row) }
    }

    /// Adds up the stats of all rows that a scan returns.
    pub fn from_rows<R: AsRef<[u8]>>(
        rows: impl Iterator<Item = Result<(Vec<u8>, R), EngineError>>,
    ) -> Result<ShardStats, EngineError> {
        rows.into_iter().try_fold(ShardStats::default(), |stats, row| {
            let (key, value) = row?;
            Ok(stats.plus(ShardStats::from_row(&key, value.as_ref())))
        })
    }

    /// Returns the combined stats of both sets of rows.
    pub fn plus(self, other: ShardStats) -> ShardStats {
        ShardStats { bytes: self.bytes.wrapping_add(other.bytes), checksum: self.checksum.wrapping_add(other.checksum) }
    }

    /// Returns these stats without the rows of `other`.
    pub fn minus(self, other: ShardStats) -> ShardStats {
        ShardStats { bytes: self.bytes.wrapping_sub(other.bytes), checksum: self.checksum.wrapping_sub(other.checksum) }
    }
}

#[cfg(test)]
mod tests {
    use super::ShardStats;

    #[test]
    fn negative_difference_is_formatted_as_negative() {
        let small = ShardStats { bytes: 20, checksum: 1 };
        let large = ShardStats { bytes: 163, checksum: 1 };
        assert_eq!(format!("{:?}", small.minus(large)), "-143 bytes (content 0000000000000000)");
    }
}
