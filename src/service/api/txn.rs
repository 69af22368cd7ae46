//! Transactions: the body of `POST /txn`, and its answer.
//!
//! Versions are strings, since many readers of JSON would round a long number. The server writes the answer piece by
//! piece, with the fields of these types.

use std::{fmt, marker::PhantomData};

use serde::{
    Deserialize, Deserializer, Serialize,
    de::{Error, MapAccess, SeqAccess, Visitor, value::MapAccessDeserializer},
};

/// Entries of each list of a transaction: enough to read and to write each of its keys.
pub const ENTRIES_MAX: usize = 2048;

/// Conditions and steps on up to 1,024 keys. They take effect at one moment, wholly or not at all.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Transaction {
    /// The conditions.
    #[serde(rename = "if", default, skip_serializing_if = "Vec::is_empty", deserialize_with = "entries")]
    #[cfg_attr(test, schemars(length(max = ENTRIES_MAX)))]
    pub conditions: Vec<Condition>,
    /// The steps if all conditions hold.
    #[serde(default, skip_serializing_if = "Vec::is_empty", deserialize_with = "entries")]
    #[cfg_attr(test, schemars(length(max = ENTRIES_MAX)))]
    pub then: Vec<Step>,
    /// The steps if a condition does not hold.
    #[serde(rename = "else", default, skip_serializing_if = "Vec::is_empty", deserialize_with = "entries")]
    #[cfg_attr(test, schemars(length(max = ENTRIES_MAX)))]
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
    /// Whether the key must be there, or must be missing.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub exists: Option<bool>,
    /// The version that the key must have: the digits of its `ETag`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// The value that the key must have.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    /// That value in base64, instead of `value`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value_base64: Option<String>,
}

/// A step on a key. It sees the writes of the steps before it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct Step {
    /// The kind of the step.
    pub op: StepKind,
    /// The key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// The key in base64, instead of `key`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_base64: Option<String>,
    /// The value of `set` and `append`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    /// That value in base64, instead of `value`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value_base64: Option<String>,
    /// The number that `add` adds. It may be negative.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub by: Option<i64>,
    /// The key that `copy` reads.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
    /// That key in base64, instead of `from`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub from_base64: Option<String>,
    /// The TTL of the key from then on: a duration such as `30s`, `none` or `keep`. Without it, `set` removes the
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
    /// Adds `value` at the end of the value. A missing key counts as empty.
    Append,
    /// Gives the key the TTL `ttl`, if it is there.
    Expire,
    /// Gives the key the value and the TTL of `from`, if that is there.
    Copy,
}

/// The answer to a transaction that is done.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct Transacted {
    /// The branch whose steps are done.
    pub branch: Branch,
    /// The result of each of these steps. A retry gets those of its first attempt, or null if they are not kept.
    pub results: Option<Vec<StepResult>>,
    /// The reason why `results` is null.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub results_missing: Option<String>,
    /// Empty.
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
    /// Whether the key was there before the step; for `copy`, whether `from` was.
    pub found: bool,
    /// The version of the key after the step, if it is there.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// The value that `get` has found. It is left out if it is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    /// That value in base64, if it is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value_base64: Option<String>,
    /// The rest of the TTL that `get` has found, such as `1500ms`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl: Option<String>,
    /// The sum after `add`, or the length of the value after `append`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub number: Option<i64>,
}

impl Transaction {
    /// The transaction in this JSON. An error names the line and the column.
    pub fn parse(json: &[u8]) -> serde_json::Result<Transaction> {
        // One check of the whole text is faster than one of each string, but it would name no line.
        let read = str::from_utf8(json).map_or_else(|_| serde_json::from_slice(json), serde_json::from_str);
        read.map(|Object(transaction)| transaction)
    }
}

impl Step {
    /// A step without a key or any other field.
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

/// A `T` that is written as an object. serde alone also takes the list of its fields' values.
struct Object<T>(T);

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Object<T> {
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

        reader.deserialize_map(Fields(PhantomData)).map(Object)
    }
}

/// Reads a list of objects. It stops behind [`ENTRIES_MAX`], since an entry takes many times the bytes of its JSON.
fn entries<'de, D: Deserializer<'de>, T: Deserialize<'de>>(reader: D) -> Result<Vec<T>, D::Error> {
    struct Entries<T>(PhantomData<T>);

    impl<'de, T: Deserialize<'de>> Visitor<'de> for Entries<T> {
        type Value = Vec<T>;

        fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
            out.write_str("a list of JSON objects")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Vec<T>, A::Error> {
            let mut entries = Vec::new();
            while let Some(Object(entry)) = list.next_element()? {
                if entries.len() == ENTRIES_MAX {
                    return Err(A::Error::custom(format!("a list has more than {ENTRIES_MAX} entries")));
                }
                entries.push(entry);
            }
            Ok(entries)
        }
    }

    reader.deserialize_seq(Entries(PhantomData))
}
