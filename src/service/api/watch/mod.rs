//! Watches: the request, its server-sent events, and the token from which a watch resumes.
//!
//! A reader gives the bytes of the answer to a [`Parser`], and each [`Message`] to a [`Position`]. When the stream
//! breaks, the token of that position resumes it without a gap and without a duplicate.

mod event;
mod range_map;
mod token;

pub use event::{Code, Data, Event, Message, Parser};
pub use range_map::RangeMap;
use serde::{Deserialize, Serialize};
pub use token::{BadToken, Position, Token};
#[cfg(feature = "server")]
pub(crate) use token::{seal, unseal};

/// The keys to watch, and where to begin. It names a key, a prefix or a range; without any it names all keys, or
/// those of its token.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct Watch {
    /// One key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// One key, in base64.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_base64: Option<String>,
    /// The keys that begin with this.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prefix: Option<String>,
    /// The prefix in base64.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prefix_base64: Option<String>,
    /// The first key of a range.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub start: Option<String>,
    /// The first key in base64.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub start_base64: Option<String>,
    /// The first key beyond the range; empty for the end of all keys.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub end: Option<String>,
    /// The end in base64.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub end_base64: Option<String>,
    /// Whether the keys that are there come first. A token remembers this.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub list: Option<bool>,
    /// The `id` of the last event that has arrived. The watch goes on behind it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
}
