//! Batches: the lines in the body of `POST /batch`, and those of its answer.
//!
//! Both sides write these lines by hand, since most of their bytes are values that need no escapes.

use std::borrow::Cow;

use base64::{Engine as _, prelude::BASE64_STANDARD};
use serde::{Deserialize, Deserializer, Serialize, de};

/// The path of batches.
pub const PATH: &str = "/batch";
/// The media type of their bodies: a JSON object in each line.
pub const MEDIA_TYPE: &str = "application/x-ndjson";
/// Parts of a batch.
pub const PARTS_MAX: usize = 1000;

/// A line of a batch: a request to `/kv/KEY`, with its headers and parameters as fields.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields, bound = "'de: 'a")]
pub struct Part<'a> {
    /// The kind of the request.
    pub op: PartKind,
    /// The key.
    pub key: Option<Text<'a>>,
    /// The key in base64, instead of `key`.
    pub key_base64: Option<Text<'a>>,
    /// The value of `set`.
    pub value: Option<Text<'a>>,
    /// That value in base64, instead of `value`.
    pub value_base64: Option<Text<'a>>,
    /// The TTL of `set`, such as `30s`.
    pub ttl: Option<Text<'a>>,
    /// The version that the key of a write must have, or `*` for any.
    #[serde(default, deserialize_with = "not_null")]
    pub if_match: Option<Text<'a>>,
    /// `*` if the key of a write must be missing.
    #[serde(default, deserialize_with = "not_null")]
    pub if_none_match: Option<Text<'a>>,
    /// The session and the number of a write.
    pub client_session: Option<Text<'a>>,
    /// A random name of a write.
    pub idempotency_key: Option<Text<'a>>,
}

/// A client that copies the version of a missing key would send null, and its write would have no condition.
fn not_null<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Text<'de>>, D::Error> {
    Text::deserialize(deserializer).map(Some)
}

/// The kind of a part.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PartKind {
    /// Reads the key.
    Get,
    /// Writes `value`.
    Set,
    /// Removes the key.
    Delete,
}

/// A line of the answer. Lines come in the order in which their parts end.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "kebab-case", bound = "'de: 'a")]
pub struct PartAnswer<'a> {
    /// The place of the part in its batch, from 0.
    pub part: usize,
    /// The status that `/kv/KEY` would have.
    pub status: u16,
    /// The version of the key, if it is there.
    pub version: Option<Text<'a>>,
    /// The value that `get` has found, if that is UTF-8.
    pub value: Option<Text<'a>>,
    /// Any other value, in base64.
    pub value_base64: Option<Text<'a>>,
    /// The header `Route-Hint` for the key, if the batch asks for hints and another node leads that key.
    pub route_hint: Option<Text<'a>>,
}

/// A string of JSON. It is borrowed from its line unless it has escapes, which serde does for no `Option<Cow>`.
#[derive(Clone, Debug)]
pub struct Text<'a>(pub Cow<'a, str>);

impl<'de: 'a, 'a> Deserialize<'de> for Text<'a> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Visitor;
        impl<'de> de::Visitor<'de> for Visitor {
            type Value = Text<'de>;

            fn expecting(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                out.write_str("a string")
            }

            fn visit_borrowed_str<E>(self, text: &'de str) -> Result<Text<'de>, E> {
                Ok(Text(text.into()))
            }

            fn visit_str<E>(self, text: &str) -> Result<Text<'de>, E> {
                Ok(Text(text.to_owned().into()))
            }
        }
        deserializer.deserialize_str(Visitor)
    }
}

/// Bytes that a field of JSON has beside its name and its content, at most.
const FIELD_BYTES: usize = r#","-base64":"""#.len();

/// The number of bytes that JSON must escape. It has no early end, so that the compiler uses vector instructions.
fn escapes(bytes: &[u8]) -> usize {
    let is_escaped = |byte: u8| (byte < b' ') | (byte == b'"') | (byte == b'\\');
    let count = |piece: &[u8]| piece.iter().fold(0u8, |count, byte| count.wrapping_add(is_escaped(*byte).into()));
    bytes.chunks(128).map(|piece| usize::from(count(piece))).sum()
}

/// The most bytes that [`put_bytes`] adds for this field.
pub fn field_bytes_max(name: &str, bytes: &[u8]) -> usize {
    let as_text = bytes.len() + escapes(bytes) * r"u0000".len();
    let content = if str::from_utf8(bytes).is_ok() { as_text } else { bytes.len().div_ceil(3) * 4 };
    FIELD_BYTES + name.len() + content
}

/// Adds a further field to an open object of JSON: as text, or as `NAME-base64` if the bytes are not UTF-8.
pub fn put_bytes(json: &mut Vec<u8>, name: &str, bytes: &[u8]) {
    json.extend_from_slice(b",\"");
    json.extend_from_slice(name.as_bytes());
    match str::from_utf8(bytes) {
        Ok(_) if escapes(bytes) == 0 => [b"\":\"", bytes, b"\""].iter().for_each(|piece| json.extend_from_slice(piece)),
        Ok(text) => {
            json.extend_from_slice(b"\":");
            serde_json::to_writer(json, text).expect("a vector takes all bytes");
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
        fn a_field_is_one_line_within_its_bound(bytes: Vec<u8>, text in "[\"\\\\\n\u{1}\u{7f}xé]{0,300}") {
            for bytes in [bytes, text.into_bytes()] {
                let mut json = Vec::from(r#"{"op":"set""#);
                let before = json.len();
                put_bytes(&mut json, "value", &bytes);
                prop_assert!(json.len() - before <= field_bytes_max("value", &bytes) && !json.contains(&b'\n'));
                json.push(b'}');
                let part: Part = serde_json::from_slice(&json).unwrap();
                let decoded = part.value_base64.map(|Text(text)| BASE64_STANDARD.decode(&*text).unwrap());
                prop_assert_eq!(part.value.map(|Text(text)| text.as_bytes().to_vec()).or(decoded), Some(bytes));
            }
        }
    }
}
