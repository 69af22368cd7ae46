//! The request and response lines of `POST /batch`.
//!
//! Client and server both serialize these lines by hand, since most of their bytes are values that need no escapes.

use std::borrow::Cow;

use base64::{Engine as _, prelude::BASE64_STANDARD};
use serde::{Deserialize, Deserializer, Serialize, de};

/// The path of the batch endpoint.
pub const BATCH_ENDPOINT_PATH: &str = "/batch";
/// The media type of batch requests and responses: one JSON object per line.
pub const MEDIA_TYPE: &str = "application/x-ndjson";
/// The maximum number of operations in one `POST /batch` request.
pub const BATCH_OPERATIONS_MAX: usize = 1000;

/// One line of a batch: the equivalent of a request to `/kv/KEY`, with its headers and parameters as fields.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields, bound = "'de: 'a")]
pub struct BatchOperation<'a> {
    /// The operation to perform.
    pub op: BatchOperationKind,
    /// The key.
    pub key: Option<BorrowedJsonString<'a>>,
    /// The key in base64, instead of `key`.
    pub key_base64: Option<BorrowedJsonString<'a>>,
    /// The value that `set` writes.
    pub value: Option<BorrowedJsonString<'a>>,
    /// The value in base64, instead of `value`.
    pub value_base64: Option<BorrowedJsonString<'a>>,
    /// The TTL of `set`, such as `30s`.
    pub ttl: Option<BorrowedJsonString<'a>>,
    /// The version that the key must have for a write to happen, or `*` for any version.
    #[serde(default, deserialize_with = "deserialize_non_null")]
    pub if_match: Option<BorrowedJsonString<'a>>,
    /// `*` if a write may only happen when the key does not exist.
    #[serde(default, deserialize_with = "deserialize_non_null")]
    pub if_none_match: Option<BorrowedJsonString<'a>>,
    /// The client session and sequence number of a write, as in the `Client-Session` header.
    pub client_session: Option<BorrowedJsonString<'a>>,
    /// A random ID that makes a write safe to retry, as in the `Idempotency-Key` header.
    pub idempotency_key: Option<BorrowedJsonString<'a>>,
}

/// Deserializes an optional field, but rejects an explicit null. A client that copies the version of a missing key
/// would send null, which would silently make its write unconditional.
fn deserialize_non_null<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<BorrowedJsonString<'de>>, D::Error> {
    BorrowedJsonString::deserialize(deserializer).map(Some)
}

/// The kind of operation on one line of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum BatchOperationKind {
    /// Reads the key.
    Get,
    /// Writes `value`.
    Set,
    /// Removes the key.
    Delete,
}

/// One line of a batch response. Lines arrive in the order in which their operations complete.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "kebab-case", bound = "'de: 'a")]
pub struct BatchOperationResponse<'a> {
    /// The index of the operation in the batch request, from 0.
    pub part: usize,
    /// The HTTP status that `/kv/KEY` would have returned.
    pub status: u16,
    /// The version of the key, if it exists.
    pub version: Option<BorrowedJsonString<'a>>,
    /// The value that `get` read, if it is UTF-8.
    pub value: Option<BorrowedJsonString<'a>>,
    /// The value in base64, if it is not UTF-8.
    pub value_base64: Option<BorrowedJsonString<'a>>,
    /// The key's `Route-Hint` header, if the batch requested hints and another node leads the key's shard.
    pub route_hint: Option<BorrowedJsonString<'a>>,
}

/// A JSON string that borrows from the input unless it contains escapes. serde never borrows for a plain `Option<Cow>`.
#[derive(Clone, Debug)]
pub struct BorrowedJsonString<'a>(pub Cow<'a, str>);

impl<'de: 'a, 'a> Deserialize<'de> for BorrowedJsonString<'a> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Visitor;
        impl<'de> de::Visitor<'de> for Visitor {
            type Value = BorrowedJsonString<'de>;

            fn expecting(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                out.write_str("a string")
            }

            fn visit_borrowed_str<E>(self, text: &'de str) -> Result<BorrowedJsonString<'de>, E> {
                Ok(BorrowedJsonString(text.into()))
            }

            fn visit_str<E>(self, text: &str) -> Result<BorrowedJsonString<'de>, E> {
                Ok(BorrowedJsonString(text.to_owned().into()))
            }
        }
        deserializer.deserialize_str(Visitor)
    }
}

/// The maximum overhead of a JSON field, in bytes, on top of its name and content.
const FIELD_OVERHEAD_BYTES: usize = r#","-base64":"""#.len();

/// Counts the bytes that JSON must escape. The loop has no early exit, so that the compiler can vectorize it.
fn count_escapes(bytes: &[u8]) -> usize {
    let is_escaped = |byte: u8| (byte < b' ') | (byte == b'"') | (byte == b'\\');
    let count = |piece: &[u8]| piece.iter().fold(0u8, |count, byte| count.wrapping_add(is_escaped(*byte).into()));
    bytes.chunks(128).map(|piece| usize::from(count(piece))).sum()
}

/// Returns an upper bound on the bytes that [`append_field`] appends for this field.
pub fn encoded_field_bytes_max(name: &str, bytes: &[u8]) -> usize {
    let as_text = bytes.len() + count_escapes(bytes) * r"u0000".len();
    let content = if str::from_utf8(bytes).is_ok() { as_text } else { bytes.len().div_ceil(3) * 4 };
    FIELD_OVERHEAD_BYTES + name.len() + content
}

/// Appends a comma and a field to an unclosed JSON object: as text, or as `NAME-base64` if the bytes are not UTF-8.
pub fn append_field(json: &mut Vec<u8>, name: &str, bytes: &[u8]) {
    json.extend_from_slice(b",\"");
    json.extend_from_slice(name.as_bytes());
    match str::from_utf8(bytes) {
        Ok(_) if count_escapes(bytes) == 0 => {
            [b"\":\"", bytes, b"\""].iter().for_each(|piece| json.extend_from_slice(piece))
        }
        Ok(text) => {
            json.extend_from_slice(b"\":");
            serde_json::to_writer(json, text).expect("writing to a Vec cannot fail");
        }
        Err(_) => {
            json.extend_from_slice(b"-base64\":\"");
            json.extend_from_slice(BASE64_STANDARD.encode(bytes).as_bytes());
            json.push(b'"');
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::{prelude::*, test_runner::RngSeed};

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn fields_round_trip_on_one_line_within_their_size_bound(bytes: Vec<u8>, text in "[\"\\\\\n\u{1}\u{7f}xé]{0,300}") {
            for bytes in [bytes, text.into_bytes()] {
                let mut json = Vec::from(r#"{"op":"set""#);
                let before = json.len();
                append_field(&mut json, "value", &bytes);
                prop_assert!(json.len() - before <= encoded_field_bytes_max("value", &bytes) && !json.contains(&b'\n'));
                json.push(b'}');
                let part: BatchOperation = serde_json::from_slice(&json).unwrap();
                let decoded = part.value_base64.map(|BorrowedJsonString(text)| BASE64_STANDARD.decode(&*text).unwrap());
                prop_assert_eq!(part.value.map(|BorrowedJsonString(text)| text.as_bytes().to_vec()).or(decoded), Some(bytes));
            }
        }
    }
}
