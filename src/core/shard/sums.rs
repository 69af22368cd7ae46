//! Size and content of a set of rows as two numbers. They do not depend on the order of writes, and can be added and
//! subtracted.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::{Row, row::value_bytes};
use crate::engine::{EngineError, row_hash};

/// The sums over a set of rows.
#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sums {
    /// Bytes of keys and values. Wraps where it holds a difference.
    pub bytes: u64,
    /// Sum over all keys of a hash of key and value.
    pub content: u64,
}

impl fmt::Debug for Sums {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // A difference that wrapped is a negative one.
        write!(f, "{} bytes (content {:016x})", self.bytes.cast_signed(), self.content)
    }
}

impl Sums {
    /// The sums of one row. The row's head counts for the content only.
    pub fn of(key: &[u8], row: &[u8]) -> Sums {
        Sums::of_parts(key, row, value_bytes(row))
    }

    /// As [`Self::of`], without decoding `bytes` again.
    pub(super) fn of_decoded(key: &[u8], bytes: &[u8], row: &Row) -> Sums {
        Sums::of_parts(key, bytes, row.content.as_ref().map_or(0, |content| content.value.len()))
    }

    /// As [`Self::of`], for a row that ends in a value of this length.
    pub(super) fn of_parts(key: &[u8], row: &[u8], value_bytes: usize) -> Sums {
        Sums { bytes: (key.len() + value_bytes) as u64, content: row_hash(key, row) }
    }

    /// The sums over a scan.
    pub fn count<R: AsRef<[u8]>>(
        rows: impl Iterator<Item = Result<(Vec<u8>, R), EngineError>>,
    ) -> Result<Sums, EngineError> {
        rows.into_iter().try_fold(Sums::default(), |sums, row| {
            let (key, value) = row?;
            Ok(sums.plus(Sums::of(&key, value.as_ref())))
        })
    }

    /// The sums of both sets.
    pub fn plus(self, other: Sums) -> Sums {
        Sums { bytes: self.bytes.wrapping_add(other.bytes), content: self.content.wrapping_add(other.content) }
    }

    /// The sums without the rows of `other`.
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
