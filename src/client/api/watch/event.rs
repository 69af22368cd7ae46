//! Watch events, and their encoding as server-sent events.

use std::borrow::Cow;

use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::response_error::ResponseError;

/// The maximum size of one event that a [`Parser`] accepts. Escapes and base64 can make a value up to eight times
/// longer.
const EVENT_BYTES_MAX: usize = 1 << 30;

/// An event of a watch. An empty `end` means that a range has no upper bound.
#[derive(Clone, Debug, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum Event {
    /// A key was written or its TTL changed, or the key already existed and is part of the watch's initial listing.
    Put {
        /// The key that was written or listed.
        key: Bytes,
        /// The key's value.
        value: Bytes,
        /// The version of the value.
        version: u64,
        /// The key's remaining TTL in milliseconds at the time of the event, if it has one.
        ttl_ms: Option<u64>,
        /// Whether the event is part of the initial listing of existing keys, rather than a change.
        listed: bool,
    },
    /// A client has removed a key.
    Delete {
        /// The key.
        key: Bytes,
    },
    /// A key was removed because its TTL expired.
    Expire {
        /// The key.
        key: Bytes,
    },
    /// All keys in a range were deleted.
    DeleteRange {
        /// The first key of the range.
        start: Bytes,
        /// The exclusive end of the range.
        end: Bytes,
    },
    /// The initial listing of existing keys is complete.
    Listed,
    /// A keep-alive without any change. The resume token may have advanced.
    Position,
    /// Changes in this range were lost, so the watcher must discard what it has cached for the range.
    ReadAgain {
        /// The first key of the range.
        start: Bytes,
        /// The exclusive end of the range.
        end: Bytes,
    },
    /// The node is closing the stream.
    Error {
        /// The machine-readable reason.
        code: Code,
        /// The error message.
        error: String,
    },
}

/// The reason why a node closes a watch. The watcher should resume after any code except `forbidden`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum Code {
    /// The watcher has not read its events fast enough.
    Slow,
    /// The user may no longer read these keys.
    Forbidden,
    /// The node is shutting down.
    Stopping,
    /// The node cannot reach a shard.
    #[serde(other)]
    Unavailable,
}

/// The `data` of an event of a watch. In a key, bytes that are not UTF-8 are shown as replacement characters, and the
/// key comes in base64 too.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct Data<'a> {
    /// The key of `put`, `delete` and `expire`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<Cow<'a, str>>,
    /// The new value in a `put` event. It is left out if it is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<Cow<'a, str>>,
    /// The version of the key in a `put`, as a decimal string that `/txn` accepts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// The key's remaining TTL in milliseconds at the time of the event, if it has one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl_ms: Option<u64>,
    /// True if the event is part of the initial listing of existing keys, rather than a change.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub listed: Option<bool>,
    /// The first key of the range that a `delete-range` or `read-again` event covers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub start: Option<Cow<'a, str>>,
    /// The exclusive end of `delete-range` and `read-again`; empty if the range has no upper bound.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub end: Option<Cow<'a, str>>,
    /// The key in base64, if it is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_base64: Option<String>,
    /// The value in base64, if it is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value_base64: Option<String>,
    /// The value of `start` in base64, if it is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub start_base64: Option<String>,
    /// The range's `end` in base64, if it is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub end_base64: Option<String>,
    /// The message of an `error` event.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<Cow<'a, str>>,
    /// The machine-readable reason of an `error` event.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub code: Option<Code>,
}

impl Event {
    /// Returns the event's name, as sent in the `event` line.
    pub fn name(&self) -> &'static str {
        self.into()
    }

    /// Returns the payload that is sent as JSON in the `data` line.
    pub fn data(&self) -> Data<'_> {
        let mut data = Data::default();
        match self {
            Event::Put { key, value, version, ttl_ms, listed } => {
                (data.key, data.key_base64) = text_and_base64(key);
                match str::from_utf8(value) {
                    Ok(text) => data.value = Some(text.into()),
                    Err(_) => data.value_base64 = Some(BASE64_STANDARD.encode(value)),
                }
                data.version = Some(version.to_string());
                data.ttl_ms = *ttl_ms;
                data.listed = listed.then_some(true);
            }
            Event::Delete { key } | Event::Expire { key } => (data.key, data.key_base64) = text_and_base64(key),
            Event::DeleteRange { start, end } | Event::ReadAgain { start, end } => {
                (data.start, data.start_base64) = text_and_base64(start);
                (data.end, data.end_base64) = text_and_base64(end);
            }
            Event::Listed | Event::Position => {}
            Event::Error { code, error } => {
                data.code = Some(*code);
                data.error = Some(error.into());
            }
        }
        data
    }

    /// Encodes the `event` and `data` lines of a server-sent event. The caller must append the resume position (an `id`
    /// line with a token, or a `step` line with a change to the previous token), and an empty line.
    pub fn lines(&self) -> Vec<u8> {
        let mut lines = Vec::with_capacity(128);
        for text in ["event: ", self.name(), "\ndata: "] {
            lines.extend_from_slice(text.as_bytes());
        }
        serde_json::to_writer(&mut lines, &self.data()).expect("writing to a Vec cannot fail");
        lines.push(b'\n');
        lines
    }

    fn from_name_and_data(name: &str, data: Data<'_>) -> Option<Event> {
        Some(match name {
            "put" => Event::Put {
                key: decode_text_or_base64(data.key, data.key_base64)?,
                value: decode_text_or_base64(data.value, data.value_base64)?,
                version: data.version?.parse().ok()?,
                ttl_ms: data.ttl_ms,
                listed: data.listed == Some(true),
            },
            "delete" => Event::Delete { key: decode_text_or_base64(data.key, data.key_base64)? },
            "expire" => Event::Expire { key: decode_text_or_base64(data.key, data.key_base64)? },
            "delete-range" => Event::DeleteRange {
                start: decode_text_or_base64(data.start, data.start_base64)?,
                end: decode_text_or_base64(data.end, data.end_base64)?,
            },
            "read-again" => Event::ReadAgain {
                start: decode_text_or_base64(data.start, data.start_base64)?,
                end: decode_text_or_base64(data.end, data.end_base64)?,
            },
            "listed" => Event::Listed,
            "position" => Event::Position,
            "error" => Event::Error { code: data.code?, error: data.error?.into_owned() },
            _ => return None,
        })
    }
}

/// Returns `bytes` as lossy text, and also in base64 if they are not UTF-8.
fn text_and_base64(bytes: &[u8]) -> (Option<Cow<'_, str>>, Option<String>) {
    match str::from_utf8(bytes) {
        Ok(text) => (Some(text.into()), None),
        Err(_) => (Some(String::from_utf8_lossy(bytes)), Some(BASE64_STANDARD.encode(bytes))),
    }
}

/// Recovers the exact bytes of a field, preferring its base64 form.
fn decode_text_or_base64(text: Option<Cow<'_, str>>, base64: Option<String>) -> Option<Bytes> {
    match base64 {
        Some(base64) => BASE64_STANDARD.decode(base64).ok().map(Bytes::from),
        None => Some(text?.into_owned().into()),
    }
}

/// An event, together with its position in the stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EventWithResumeToken {
    /// The parsed watch event.
    pub event: Event,
    /// The token that resumes the watch after this event. It comes from the server-sent event's `token` field, or from
    /// its `id` field if there is no `token`.
    pub id: Option<String>,
    /// The difference between the previous resume token and the new one. It is sent instead of the new token if the
    /// full token would be too long.
    pub token_delta: Option<String>,
}

/// An incremental parser for the response body of a watch, which may arrive in arbitrary chunks.
#[derive(Debug, Default)]
pub struct Parser {
    buffer: Vec<u8>,
    /// The number of bytes at the start of the buffer that were already returned as messages.
    consumed_bytes: usize,
    /// The buffer offset at which the search for the end of the next message resumes.
    search_offset: usize,
}

impl Parser {
    /// Appends the next chunk of the body.
    pub fn push(&mut self, bytes: &[u8]) {
        self.buffer.drain(..self.consumed_bytes);
        self.search_offset -= std::mem::take(&mut self.consumed_bytes);
        self.buffer.extend_from_slice(bytes);
    }

    /// Returns the next message, or `None` if it is not complete yet. After an error, the stream must be discarded.
    pub fn next_message(&mut self) -> Result<Option<EventWithResumeToken>, ResponseError> {
        let Some(found) = self.buffer[self.search_offset..].windows(2).position(|pair| pair == b"\n\n") else {
            self.search_offset = self.buffer.len().saturating_sub(1).max(self.consumed_bytes);
            if self.buffer.len() - self.consumed_bytes > EVENT_BYTES_MAX {
                return Err(ResponseError::new("a watch event exceeds the size limit"));
            }
            return Ok(None);
        };
        let lines = self.consumed_bytes..self.search_offset + found;
        self.consumed_bytes = lines.end + 2;
        self.search_offset = self.consumed_bytes;
        let text = str::from_utf8(&self.buffer[lines]);
        parse(text.map_err(|_| ResponseError::new("an event of the watch is not UTF-8"))?).map(Some)
    }
}

fn parse(lines: &str) -> Result<EventWithResumeToken, ResponseError> {
    let field = |name: &str| lines.split('\n').find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
    let name = field("event").unwrap_or_default();
    let data = serde_json::from_str(field("data").unwrap_or_default());
    let data =
        data.map_err(|error| ResponseError(format!("the data of the event {name:?} cannot be read: {error}")))?;
    let event = Event::from_name_and_data(name, data)
        .ok_or_else(|| ResponseError(format!("the event {name:?} is unknown or lacks a field")))?;
    Ok(EventWithResumeToken {
        event,
        id: field("token").or_else(|| field("id")).map(Into::into),
        token_delta: field("step").map(Into::into),
    })
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    #[test]
    fn binary_value_is_sent_only_as_base64() {
        let value = Bytes::from_static(b"\xff");
        let event = Event::Put { key: "k".into(), value, version: 3, ttl_ms: None, listed: false };
        assert_eq!(event.lines(), b"event: put\ndata: {\"key\":\"k\",\"version\":\"3\",\"value-base64\":\"/w==\"}\n");
    }

    proptest! {
            #[test]
            fn events_round_trip_in_any_chunk_size(key in vec(any::<u8>(), 0..9), text in "[\n\r\"é:a ]{0,9}", piece in 1..99_usize) {
                let key = Bytes::from(key);
    let value = Bytes::from(text.clone());
                let events = [
                    Event::Put { key: key.clone(), value: value.clone(), version: 3, ttl_ms: Some(5), listed: true },
                    Event::Put { key: value.clone(), value: key.clone(), version: 4, ttl_ms: None, listed: false },
                    Event::Delete { key: key.clone() },
                    Event::Expire { key: value.clone() },
                    Event::DeleteRange { start: key.clone(), end: value.clone() },
                    Event::ReadAgain { start: value, end: key },
                    Event::Listed,
                    Event::Position,
                    Event::Error { code: Code::Slow, error: text },
                ];
                let body: Vec<_> = events.iter().flat_map(|event| [event.lines(), b"id: x\n\n".into()]).flatten().collect();
                let mut parser = Parser::default();
                let mut messages = Vec::new();
                for piece in body.chunks(piece) {
                    parser.push(piece);
                    messages.extend(std::iter::from_fn(|| parser.next_message().unwrap()));
                }
                prop_assert_eq!(messages, events.map(|event| EventWithResumeToken { event, id: Some("x".into()), token_delta: None }));
            }
        }
}
