//! The JSON types for the request and response of `POST /txn`.
//!
//! Versions are strings, since many JSON parsers round large integers. The server streams the response instead of using
//! these types, but with the same fields.

use std::{fmt, marker::PhantomData};

use serde::{
    Deserialize, Deserializer, Serialize,
    de::{Error, MapAccess, SeqAccess, Visitor, value::MapAccessDeserializer},
};

/// The maximum length of each list of conditions or steps in a transaction. It allows a read and a write for each of
/// 1,024 keys.
pub const TXN_CONDITIONS_OR_STEPS_MAX: usize = 2048;

/// Conditions and steps on up to 1,024 keys. The transaction takes effect atomically.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Transaction {
    /// The conditions, all of which must hold for `then` to run.
    #[serde(
        rename = "if",
        default,
        skip_serializing_if = "Vec::is_empty",
        deserialize_with = "deserialize_bounded_list"
    )]
    #[cfg_attr(test, schemars(length(max = TXN_CONDITIONS_OR_STEPS_MAX)))]
    pub conditions: Vec<Condition>,
    /// The steps to run if all conditions hold.
    #[serde(default, skip_serializing_if = "Vec::is_empty", deserialize_with = "deserialize_bounded_list")]
    #[cfg_attr(test, schemars(length(max = TXN_CONDITIONS_OR_STEPS_MAX)))]
    pub then: Vec<Step>,
    /// The steps to run if any condition does not hold.
    #[serde(
        rename = "else",
        default,
        skip_serializing_if = "Vec::is_empty",
        deserialize_with = "deserialize_bounded_list"
    )]
    #[cfg_attr(test, schemars(length(max = TXN_CONDITIONS_OR_STEPS_MAX)))]
    pub otherwise: Vec<Step>,
}

/// A condition on a key. It has one of `exists`, `version` and `value`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct Condition {
    /// The key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// The key in base64, instead of `key`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_base64: Option<String>,
    /// True if the key must exist, and false if it must not.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub exists: Option<bool>,
    /// The version that the key must have: the digits of its `ETag`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// The value that the key must have.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    /// The required value in base64, instead of `value`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value_base64: Option<String>,
}

/// An operation on one key. A step sees the writes of the steps before it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct Step {
    /// The kind of the step.
    pub op: StepKind,
    /// The key that the step operates on, as text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// The key in base64, instead of `key`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_base64: Option<String>,
    /// The value of `set` and `append`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    /// The value in base64, instead of `value`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value_base64: Option<String>,
    /// The number that `add` adds. It may be negative.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub by: Option<i64>,
    /// The key that `copy` reads.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
    /// The key that `copy` reads, in base64, instead of `from`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub from_base64: Option<String>,
    /// The new TTL of the key: a duration such as `30s`, `none` or `keep`. If the field is absent, `set` removes the
    /// TTL, and `add` and `append` keep it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl: Option<String>,
}

/// The kind of a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum StepKind {
    /// Reads the key.
    Get,
    /// Writes `value`.
    Set,
    /// Removes the key.
    Delete,
    /// Adds `by` to the value, which must be a decimal integer of 64 bits. A missing key counts as zero.
    Add,
    /// Appends `value` to the key's value. A missing key counts as empty.
    Append,
    /// Sets the key's TTL to `ttl`, if the key exists.
    Expire,
    /// Copies the value and the TTL of the key `from` to the key, if `from` exists.
    Copy,
}

/// The response to a completed transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct Transacted {
    /// The branch whose steps were run.
    pub branch: Branch,
    /// The result of each step that was run. A retry gets the results of the first attempt, or null if they were not
    /// kept.
    pub results: Option<Vec<StepResult>>,
    /// The reason why `results` is null.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub results_missing: Option<String>,
    /// The error message, which is empty on success.
    pub error: String,
}

/// A branch of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum Branch {
    /// All conditions held.
    Then,
    /// A condition did not hold.
    Else,
}

/// The result of a step.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct StepResult {
    /// Whether the key existed before the step; for `copy`, whether `from` did.
    pub found: bool,
    /// The version of the key after the step, if the key exists.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// The value that `get` read. The field is absent if the value is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    /// The value that `get` read, in base64, if it is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value_base64: Option<String>,
    /// The remaining TTL of the key that `get` read, such as `1500ms`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl: Option<String>,
    /// The sum after `add`, or the length of the value after `append`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub number: Option<i64>,
}

impl Transaction {
    /// Parses a transaction from JSON. An error includes the line and column.
    pub fn parse(json: &[u8]) -> serde_json::Result<Transaction> {
        // Validating the UTF-8 of the whole input at once is faster than letting `from_slice` validate each string.
        // Invalid UTF-8 still goes to `from_slice`, whose error has the line and column.
        let read = str::from_utf8(json).map_or_else(|_| serde_json::from_slice(json), serde_json::from_str);
        read.map(|JsonObjectOnly(transaction)| transaction)
    }
}

impl Step {
    /// Creates a step for `op`, with all other fields unset.
    pub fn new(op: StepKind) -> Step {
        Step {
            op,
            key: None,
            key_base64: None,
            value: None,
            value_base64: None,
            by: None,
            from: None,
            from_base64: None,
            ttl: None,
        }
    }
}

impl fmt::Display for StepKind {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(out)
    }
}

/// A wrapper that deserializes `T` only from a JSON object. By default, serde would also accept an array of field
/// values.
struct JsonObjectOnly<T>(T);

impl<'de, T: Deserialize<'de>> Deserialize<'de> for JsonObjectOnly<T> {
    fn deserialize<D: Deserializer<'de>>(reader: D) -> Result<Self, D::Error> {
        struct Fields<T>(PhantomData<T>);

        impl<'de, T: Deserialize<'de>> Visitor<'de> for Fields<T> {
            type Value = T;

            fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
                out.write_str("a JSON object")
            }

            fn visit_map<A: MapAccess<'de>>(self, fields: A) -> Result<T, A::Error> {
                T::deserialize(MapAccessDeserializer::new(fields))
            }
        }

        reader.deserialize_map(Fields(PhantomData)).map(JsonObjectOnly)
    }
}

/// Deserializes a list of objects. Fails beyond [`TXN_CONDITIONS_OR_STEPS_MAX`] entries, since an entry takes many times
/// more memory than its JSON.
fn deserialize_bounded_list<'de, D: Deserializer<'de>, T: Deserialize<'de>>(reader: D) -> Result<Vec<T>, D::Error> {
    struct Entries<T>(PhantomData<T>);

    impl<'de, T: Deserialize<'de>> Visitor<'de> for Entries<T> {
        type Value = Vec<T>;

        fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
            out.write_str("a list of JSON objects")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Vec<T>, A::Error> {
            let mut entries = Vec::new();
            while let Some(JsonObjectOnly(entry)) = list.next_element()? {
                if entries.len() == TXN_CONDITIONS_OR_STEPS_MAX {
                    return Err(A::Error::custom(format!(
                        "a list has more than {TXN_CONDITIONS_OR_STEPS_MAX} entries"
                    )));
                }
                entries.push(entry);
            }
            Ok(entries)
        }
    }

    reader.deserialize_seq(Entries(PhantomData))
}
