//! The JSON types of the requests and responses that read and write keys.
//!
//! To bound memory, the server streams the bodies that carry values instead of using these types. The fields are the
//! same.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

use super::ErrorCode;

/// The header that makes `/scan` include the TTL of each row. It is ignored before cluster version 18.
pub const WANT_TTLS_HEADER: (&str, &str) = ("want-ttls", "1");

/// A key with its new value.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Pair<'a> {
    /// The key.
    pub key: &'a str,
    /// The value.
    pub value: &'a str,
}

/// A key.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Key<'a> {
    /// The key that the request operates on.
    pub key: &'a str,
}

/// The response to a write, and the body of most errors.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct Written<'a> {
    /// The key of the request; empty if it has none.
    pub key: &'a str,
    /// The reason why the request has failed; empty if it has not.
    pub error: &'a str,
    /// The cause of the error, if there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub code: Option<ErrorCode>,
    /// With the status 409: the lowest sequence number that the client session may use next.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_number: Option<u64>,
}

/// The response to a read of one key.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(extend("required" = ["key", "error", "found"])))]
#[serde(rename_all = "kebab-case")]
pub struct Read<'a> {
    /// The key that was requested.
    pub key: Cow<'a, str>,
    /// The value. It is left out if it is not UTF-8.
    #[serde(default)]
    pub value: Cow<'a, str>,
    /// The reason why the request has failed; empty if it has not.
    pub error: Cow<'a, str>,
    /// The cause of the error, if there is one.
    #[serde(skip_deserializing, skip_serializing_if = "Option::is_none")]
    pub code: Option<ErrorCode>,
    /// Whether the key exists.
    pub found: bool,
    /// The value in base64, if it is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value_base64: Option<String>,
}

/// A page of a scan.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct Scanned<R = Row> {
    /// The rows in ascending key order, or descending with `reverse`.
    pub rows: Vec<R>,
    /// The `start` of the next page, or its `end` with `reverse`. On the last page it is null, and `next-base64` is
    /// absent.
    pub next: Option<String>,
    /// Replaces `next` if that key is not UTF-8. Pass it as `start-base64` to get the next page, or as `end-base64`
    /// with `reverse`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_base64: Option<String>,
    /// The id of the consistent snapshot, to pass as `cut` so that the next page shows the same point in time. It is
    /// present only if the scan uses a snapshot and has another page.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cut: Option<String>,
    /// With `count-only`: the number of keys before `next`. There are no rows then.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub count: Option<u64>,
    /// The error message, which is empty on success.
    pub error: String,
}

/// A newly created cut: a consistent snapshot of all shards at one moment.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Cut {
    /// The id of the consistent snapshot, to be passed as the parameter `cut`.
    pub cut: String,
    /// The error message, which is empty on success.
    pub error: String,
}

/// A row of a scan.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(extend("required" = ["key"])))]
#[serde(rename_all = "kebab-case")]
pub struct Row {
    /// The key. Bytes that are not UTF-8 are shown as replacement characters.
    pub key: String,
    /// The value. It is left out if it is not UTF-8, and with `keys-only`.
    #[serde(default)]
    pub value: String,
    /// The key in base64, if it is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_base64: Option<String>,
    /// The value in base64, if it is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value_base64: Option<String>,
    /// With the header `Want-Ttls`: the key's remaining TTL, such as `1500ms`, if it has one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl: Option<String>,
    /// The Unix time in milliseconds from which `ttl` counts down, like the `stamp` in a page of `/export`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stamp: Option<u64>,
}

/// The keys to delete: a prefix, a range, or all.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct DeleteRange {
    /// The prefix of the keys to delete. It must not be empty.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prefix: Option<String>,
    /// The prefix in base64.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prefix_base64: Option<String>,
    /// The first key of a range. It must not be empty, and needs an `end`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub start: Option<String>,
    /// The first key in base64.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub start_base64: Option<String>,
    /// The exclusive end of the range. It must not be empty, and needs a `start`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub end: Option<String>,
    /// The exclusive end of the range, in base64; empty for a range without an upper bound.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub end_base64: Option<String>,
    /// True to delete all keys of the cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub all: Option<bool>,
}

/// The first key of a shard, as text or in base64.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
// A shard boundary. The type is not renamed to `Boundary`, because the OpenAPI description publishes the name `Border`.
pub struct Border {
    /// The shard's first key, as text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// The key in base64.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_base64: Option<String>,
}
