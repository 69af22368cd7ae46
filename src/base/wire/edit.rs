//! The changes of a value. Shards compute them, and so do Redis transactions, on values that they have read.
//!
//! A new command on one key is a variant at the end of [`Edit`]. Requests, the log and results carry it as they are.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// A change that may depend on the old value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Edit {
    /// Leave the value as it is.
    Keep,
    /// Write this value.
    Put(#[serde(deserialize_with = "super::shared::bytes")] Bytes),
    /// Remove the key; fine where it is missing.
    Remove,
    /// Add this at the end. A missing key counts as an empty value. The number is the new length.
    Append(Bytes),
    /// Add this to the value, which must be a decimal number. A missing key counts as zero. The number is the sum.
    Add(i64),
}

impl Edit {
    /// The bytes of the value that it has.
    pub fn bytes(&self) -> usize {
        match self {
            Edit::Put(value) | Edit::Append(value) => value.len(),
            Edit::Keep | Edit::Remove | Edit::Add(_) => 0,
        }
    }

    /// Whether the new value may have all bytes of a long old one.
    pub fn copies_old(&self) -> bool {
        match self {
            Edit::Keep | Edit::Append(_) => true,
            Edit::Put(_) | Edit::Remove | Edit::Add(_) => false,
        }
    }

    /// The value after the change, and a number for the answer. The error says why `old` does not fit.
    pub fn result(self, old: Option<&Bytes>, bytes_max: u64) -> Result<(Option<Bytes>, i64), String> {
        match self {
            Edit::Keep => Ok((old.cloned(), 0)),
            Edit::Put(value) => Ok((Some(value), 0)),
            Edit::Remove => Ok((None, 0)),
            Edit::Append(tail) => {
                let value = [old.map_or(&[][..], |old| old), &tail].concat();
                if value.len() as u64 > bytes_max {
                    return Err(format!("value: {} bytes; 0 to {bytes_max} are valid", value.len()));
                }
                let length = value.len() as i64;
                Ok((Some(value.into()), length))
            }
            Edit::Add(by) => {
                let old = old.map_or(Some(0), |old| number(old));
                let old = old.ok_or("value is not an integer or out of range")?;
                let sum = old.checked_add(by).ok_or("increment or decrement would overflow")?;
                Ok((Some(sum.to_string().into()), sum))
            }
        }
    }
}

/// The number that is written as these digits. Other spellings, such as `+1` and `01`, are none.
pub fn number(digits: &[u8]) -> Option<i64> {
    let number: i64 = str::from_utf8(digits).ok()?.parse().ok()?;
    (number.to_string().as_bytes() == digits).then_some(number)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn result(edit: Edit, old: &'static [u8]) -> Result<(Option<Bytes>, i64), String> {
        edit.result(Some(&Bytes::from_static(old)), 8)
    }

    #[test]
    fn numbers_are_added_as_redis_adds_them() {
        assert_eq!(Edit::Add(-7).result(None, 8), Ok((Some("-7".into()), -7)));
        assert_eq!(result(Edit::Add(2), b"40"), Ok((Some("42".into()), 42)));
        for other in [&b""[..], b"+1", b"01", b"-0", b" 1", b"1.0", b"9223372036854775808", b"\xff"] {
            assert!(result(Edit::Add(1), other).unwrap_err().contains("not an integer"), "{other:?}");
        }
        assert!(result(Edit::Add(1), b"9223372036854775807").unwrap_err().contains("overflow"));
    }

    #[test]
    fn a_value_grows_up_to_the_limit() {
        let tail = || Edit::Append(Bytes::from_static(b"abc"));
        assert_eq!(tail().result(None, 8), Ok((Some("abc".into()), 3)));
        assert_eq!(result(tail(), b"12345"), Ok((Some("12345abc".into()), 8)));
        assert!(result(tail(), b"123456").unwrap_err().contains("9 bytes"));
    }
}
