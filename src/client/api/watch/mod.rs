//! The watch API: the request, its server-sent events, and the token from which a watch resumes.
//!
//! A client feeds the response bytes to a [`Parser`], and applies each [`EventWithResumeToken`] to a [`Position`]. If
//! the stream breaks, that position's token resumes it without gaps or duplicates.

mod event;
mod range_map;
mod token;

pub use event::{Code, Data, Event, EventWithResumeToken, Parser};
pub use range_map::RangeMap;
use serde::{Deserialize, Serialize};
pub use token::{BadToken, Position, Token, decode_with_checksum, encode_with_checksum};

/// The keys to watch, and where to begin. The request specifies a key, a prefix or a range. Without any of these, it
/// watches the same keys as the watch that `token` resumes, or all keys if there is no `token`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct Watch {
    /// A single key to watch.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// A single key to watch, in base64, instead of `key`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_base64: Option<String>,
    /// The prefix of the keys to watch.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prefix: Option<String>,
    /// The prefix of the keys to watch, in base64.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prefix_base64: Option<String>,
    /// The first key of the range to watch.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub start: Option<String>,
    /// The first key of the range in base64, instead of `start`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub start_base64: Option<String>,
    /// The exclusive end of the range; empty if the range has no upper bound.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub end: Option<String>,
    /// The range's `end` in base64.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub end_base64: Option<String>,
    /// Whether to send the existing keys before any changes. A watch that is resumed from a `token` remembers this
    /// choice.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub list: Option<bool>,
    /// The `id` of the last event that was received. The watch resumes after that event.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
}
