//! Edits to a single value. Shards apply them, and Redis transactions also apply them to values that they have read.
//!
//! To add a single-key command, append a variant to [`Edit`]. Requests, log entries and results carry it without
//! further changes.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{OpError, check_value_size};

/// A change to a key's value, which may depend on the old value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Edit {
    /// Leaves the value unchanged.
    Keep,
    /// Replaces the value.
    Put(#[serde(deserialize_with = "super::shared::deserialize_shared_bytes")] Bytes),
    /// Deletes the key. Succeeds even if the key does not exist.
    Remove,
    /// Appends these bytes, treating a missing key as an empty value. The numeric result is the new length.
    Append(Bytes),
    /// Adds this amount to the value, which must be a decimal integer. A missing key counts as zero. The numeric result
    /// is the sum.
    Add(i64),
}

impl Edit {
    /// Returns the size of the value that the edit carries, in bytes.
    pub fn value_bytes(&self) -> usize {
        match self {
            Edit::Put(value) | Edit::Append(value) => value.len(),
            Edit::Keep | Edit::Remove | Edit::Add(_) => 0,
        }
    }

    /// Returns whether the new value may include the whole old value, however large that is.
    pub fn may_copy_old_value(&self) -> bool {
        match self {
            Edit::Keep | Edit::Append(_) => true,
            Edit::Put(_) | Edit::Remove | Edit::Add(_) => false,
        }
    }

    /// Applies the edit to `old`, and returns the new value and the numeric result for the response. Fails if an append
    /// exceeds `bytes_max`, or if an addition overflows or `old` is not an integer.
    pub fn apply(self, old: Option<&Bytes>, bytes_max: u64) -> Result<(Option<Bytes>, i64), OpError> {
        match self {
            Edit::Keep => Ok((old.cloned(), 0)),
            Edit::Put(value) => Ok((Some(value), 0)),
            Edit::Remove => Ok((None, 0)),
            Edit::Append(tail) => {
                let value = [old.map_or(&[][..], |old| old), &tail].concat();
                check_value_size(value.len(), usize::try_from(bytes_max).unwrap_or(usize::MAX))?;
                let length = value.len() as i64;
                Ok((Some(value.into()), length))
            }
            Edit::Add(by) => {
                let old = old.map_or(Some(0), |old| parse_integer(old));
                let old = old.ok_or(OpError::NotAnInteger)?;
                let sum = old.checked_add(by).ok_or(OpError::Overflow)?;
                Ok((Some(sum.to_string().into()), sum))
            }
        }
    }
}

/// Parses a decimal integer in canonical form. Returns `None` for other spellings, such as `+1` and `01`.
pub fn parse_integer(digits: &[u8]) -> Option<i64> {
    let number: i64 = str::from_utf8(digits).ok()?.parse().ok()?;
    (number.to_string().as_bytes() == digits).then_some(number)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn result(edit: Edit, old: &'static [u8]) -> Result<(Option<Bytes>, i64), OpError> {
        edit.apply(Some(&Bytes::from_static(old)), 8)
    }

    #[test]
    fn numbers_are_added_as_redis_adds_them() {
        assert_eq!(Edit::Add(-7).apply(None, 8), Ok((Some("-7".into()), -7)));
        assert_eq!(result(Edit::Add(2), b"40"), Ok((Some("42".into()), 42)));
        for other in [&b""[..], b"+1", b"01", b"-0", b" 1", b"1.0", b"9223372036854775808", b"\xff"] {
            assert_eq!(result(Edit::Add(1), other), Err(OpError::NotAnInteger), "{other:?}");
        }
        assert_eq!(result(Edit::Add(1), b"9223372036854775807"), Err(OpError::Overflow));
    }

    #[test]
    fn append_fails_beyond_the_value_size_limit() {
        let tail = || Edit::Append(Bytes::from_static(b"abc"));
        assert_eq!(tail().apply(None, 8), Ok((Some("abc".into()), 3)));
        assert_eq!(result(tail(), b"12345"), Ok((Some("12345abc".into()), 8)));
        assert_eq!(result(tail(), b"123456"), Err(OpError::ValueSize { bytes: 9, max: 8 }));
    }
}
