//! The binary encoding: one version byte followed by postcard. Used for envelopes on the wire, commands in the raft
//! log, and rows on disk.

use postcard::{DecodeError, DeserializerError, UnexpectedEnd};
use serde::{Deserialize, Serialize};

/// The first byte of every encoding. Never raise it: stored rows begin with it, and it is hashed into stored write ids.
/// Types grow by new variants and tagged fields instead.
pub const ENCODING_VERSION: u8 = 11;

/// The reason why this build cannot decode some bytes.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CodecError {
    /// The bytes were encoded with a different format version.
    #[error("encoded with version {0}; this build reads version {ENCODING_VERSION}")]
    Version(u8),
    /// The bytes are truncated or otherwise invalid.
    #[error("not a valid encoding: {0}")]
    Malformed(String),
}

impl CodecError {
    #[cold]
    pub(crate) fn trailing_bytes(more: &[u8]) -> CodecError {
        CodecError::Malformed(format!("{} trailing bytes", more.len()))
    }
}

impl From<DeserializerError<UnexpectedEnd, !>> for CodecError {
    #[cold]
    fn from(error: DeserializerError<UnexpectedEnd, !>) -> CodecError {
        // Write our own messages, because postcard's errors print only a variant name such as "Pop".
        CodecError::Malformed(match error {
            DeserializerError::Decode(DecodeError::Pop(_)) => "it ends inside a field".into(),
            DeserializerError::Custom(_) => "a field has a value that this build does not know".into(),
            other => format!("a field is malformed ({other})"),
        })
    }
}

/// Encodes `value` with the version byte. Cannot fail, because postcard can serialize all of our message and row types.
pub fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    // Allocate the exact size. Computing it is cheaper than growing the vector, and a vector without spare capacity
    // converts to `Bytes` without another allocation.
    let mut bytes = Vec::with_capacity(1 + encoded_size_bytes(value));
    encode_into(value, &mut bytes);
    bytes
}

/// Encodes `value` with the version byte, and appends the result to `out`.
pub fn encode_into<T: Serialize>(value: &T, out: &mut Vec<u8>) {
    out.push(ENCODING_VERSION);
    postcard::serialize_with_flavor(value, out).expect("failed to encode a value");
}

/// Returns the encoded size of `value` in bytes, excluding the version byte.
pub fn encoded_size_bytes<T: Serialize>(value: &T) -> usize {
    postcard::serialized_size(value).expect("failed to encode a value")
}

/// Decodes a value written by [`encode`]. Trailing bytes are an error.
pub fn decode<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, CodecError> {
    match postcard::take_from_bytes(strip_version(bytes)?)? {
        (value, []) => Ok(value),
        (_, more) => Err(CodecError::trailing_bytes(more)),
    }
}

/// Checks the version byte written by [`encode`], and returns the postcard payload that follows it.
#[inline]
pub(crate) fn strip_version(bytes: &[u8]) -> Result<&[u8], CodecError> {
    match bytes.split_first() {
        Some((&ENCODING_VERSION, rest)) => Ok(rest),
        Some((&other, _)) => Err(CodecError::Version(other)),
        None => Err(CodecError::Malformed("no bytes".into())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Epoch, KeyRange};

    #[test]
    fn values_round_trip() {
        let range = KeyRange { start: vec![0, 255], end: vec![] };
        assert_eq!(decode::<KeyRange>(&encode(&range)), Ok(range));
    }

    #[test]
    fn rejects_wrong_version_truncation_and_trailing_bytes() {
        let good = encode(&Epoch { conf_ver: 300, version: 2 });
        let mut other = good.clone();
        other[0] = ENCODING_VERSION + 1;
        assert_eq!(decode::<Epoch>(&other), Err(CodecError::Version(ENCODING_VERSION + 1)));
        assert!(decode::<Epoch>(&good[..good.len() - 1]).is_err());
        assert!(decode::<Epoch>(&[&good[..], &[0]].concat()).is_err());
        assert!(decode::<Epoch>(&[]).is_err());
    }
}
