//! Parses the keys that a request selects: a single key, a prefix or a range, each given as text or base64.

use base64::{Engine as _, prelude::BASE64_STANDARD};
use http::{HeaderMap, Uri};
use matrixkv_base::{config::Limits, types::KeyRange};
use matrixkv_client::api::{
    keys::{Border, DeleteRange},
    watch::Watch,
};
use matrixkv_node::watch::{CompressedResumeToken, WatchStart};

use crate::{
    error::ApiError,
    parse::{check_key_bytes, unique_query_parameters},
};

/// The request header that a browser sends to resume a stream of server-sent events.
pub const LAST_EVENT_ID: &str = "last-event-id";

/// Parses the query parameters of `GET /watch`.
pub fn parse_watch_query(uri: &Uri) -> Result<Watch, ApiError> {
    let mut watch = Watch::default();
    for (name, value) in unique_query_parameters(uri)? {
        let field = match name.as_str() {
            "key" => &mut watch.key,
            "key-base64" => &mut watch.key_base64,
            "prefix" => &mut watch.prefix,
            "prefix-base64" => &mut watch.prefix_base64,
            "start" => &mut watch.start,
            "start-base64" => &mut watch.start_base64,
            "end" => &mut watch.end,
            "end-base64" => &mut watch.end_base64,
            "token" => &mut watch.token,
            "list" => {
                watch.list =
                    Some(value.parse().map_err(|_| bad_request(format!("list={value}: expected true or false")))?);
                continue;
            }
            other => {
                let known = "key, prefix, start and end, each also with -base64, list and token";
                return Err(bad_request(format!("unknown parameter {other:?}; /watch takes {known}")));
            }
        };
        *field = Some(value);
    }
    Ok(watch)
}

/// Determines which keys a watch covers and where it starts. The token in `Last-Event-ID` overrides the one in the URL,
/// because a reconnecting browser repeats its original URL.
pub fn parse_watch_start(watch: Watch, headers: &HeaderMap, limits: &Limits) -> Result<WatchStart, ApiError> {
    let key = field_bytes("key", watch.key, watch.key_base64, limits)?;
    let prefix = field_bytes("prefix", watch.prefix, watch.prefix_base64, limits)?;
    let start = field_bytes("start", watch.start, watch.start_base64, limits)?;
    let end = field_bytes("end", watch.end, watch.end_base64, limits)?;
    let range = match (key, prefix, start, end) {
        (None, None, None, None) => None,
        (Some(key), None, None, None) => {
            check_key_bytes("", &key, limits)?;
            Some(KeyRange::of_key(&key))
        }
        (None, Some(prefix), None, None) => Some(KeyRange::of_prefix(&prefix)),
        (None, None, start, end) => Some(checked_range(start.unwrap_or_default(), end.unwrap_or_default())?),
        _ => return Err(bad_request("key, prefix, and start with end exclude each other")),
    };
    let Some(token) = last_event_id(headers)?.or(watch.token.as_deref()) else {
        let range = range.unwrap_or_default();
        return Ok(if watch.list == Some(true) {
            WatchStart::ListThenChanges(range)
        } else {
            WatchStart::ChangesFromNow(range)
        });
    };
    let (token, abridged) = CompressedResumeToken::decode(token).map_err(|error| bad_request(error.to_string()))?;
    if range.is_some_and(|range| range.start != token.start || range.end != token.end) {
        return Err(bad_request(
            "the token belongs to a watch of other keys; omit key, prefix and range when resuming",
        ));
    }
    if watch.list.is_some_and(|lists| lists != token.has_initial_list) {
        return Err(bad_request(format!(
            "the token belongs to a watch with list={}; omit list when resuming",
            token.has_initial_list
        )));
    }
    // Allow one extra byte, for a range that ends at the successor of a maximum-length key.
    if token.start.len().max(token.end.len()) > limits.key_bytes_max + 1 {
        return Err(bad_request(format!("the token has a key of more than {} bytes", limits.key_bytes_max)));
    }
    Ok(WatchStart::Resume(token, abridged))
}

fn last_event_id(headers: &HeaderMap) -> Result<Option<&str>, ApiError> {
    let id = headers.get(LAST_EVENT_ID);
    if headers.get_all(LAST_EVENT_ID).iter().any(|other| Some(other) != id) {
        return Err(bad_request(format!("{LAST_EVENT_ID} is given twice")));
    }
    let id = id.filter(|id| !id.is_empty()).map(|id| id.to_str()).transpose();
    id.map_err(|_| bad_request(format!("{LAST_EVENT_ID}: expected the id of an event")))
}

/// Returns the range that a `POST /delete-range` request deletes. Rejects empty fields, so that an unset variable in a
/// script cannot widen the range.
pub fn range_to_delete(request: DeleteRange, limits: &Limits) -> Result<KeyRange, ApiError> {
    // Reject an empty text bound, which may come from an unset variable in a script. To delete without that bound, a
    // client must send an empty base64 field, as the Rust client does.
    for (name, text, base64) in
        [("start", &request.start, &request.start_base64), ("end", &request.end, &request.end_base64)]
    {
        if text.as_deref() == Some("") && base64.is_none() {
            return Err(bad_request(format!(
                r#"{name} is empty; to delete without that bound, send "{name}-base64": """#
            )));
        }
    }
    let prefix = field_bytes("prefix", request.prefix, request.prefix_base64, limits)?;
    let start = field_bytes("start", request.start, request.start_base64, limits)?;
    let end = field_bytes("end", request.end, request.end_base64, limits)?;
    let range = match (prefix, start, end, request.all.unwrap_or(false)) {
        (None, None, None, true) => return Ok(KeyRange::all()),
        (Some(prefix), None, None, false) => KeyRange::of_prefix(&prefix),
        (None, Some(start), Some(end), false) => checked_range(start, end)?,
        _ => return Err(bad_request(r#"the body needs either prefix, or start and end, or "all": true"#)),
    };
    if range == KeyRange::all() {
        return Err(bad_request(r#"an empty prefix or range would delete all keys; that takes "all": true"#));
    }
    Ok(range)
}

/// Returns the shard boundary key from the body of `POST /merge` or `POST /presplit`.
pub fn parse_shard_boundary(Border { key, key_base64 }: Border, limits: &Limits) -> Result<Vec<u8>, ApiError> {
    let key = field_bytes("key", key, key_base64, limits)?.ok_or_else(|| bad_request("the field key is missing"))?;
    check_key_bytes("", &key, limits)?;
    Ok(key)
}

fn checked_range(start: Vec<u8>, end: Vec<u8>) -> Result<KeyRange, ApiError> {
    if !end.is_empty() && end <= start {
        return Err(bad_request("end: must come after start; an empty end is the end of all keys"));
    }
    Ok(KeyRange { start, end })
}

/// Returns the bytes of a key field given as text, as base64, or as both. Both are allowed if they agree, because a
/// client may copy them from an event.
pub fn field_bytes(
    name: &str,
    text: Option<String>,
    base64: Option<String>,
    limits: &Limits,
) -> Result<Option<Vec<u8>>, ApiError> {
    let exact = base64.map(|base64| BASE64_STANDARD.decode(base64)).transpose();
    let exact = exact.map_err(|error| bad_request(format!("{name}-base64: {error}")))?;
    if exact.as_ref().zip(text.as_ref()).is_some_and(|(exact, text)| String::from_utf8_lossy(exact) != **text) {
        return Err(bad_request(format!("{name} and {name}-base64 name different keys")));
    }
    let bytes = exact.or(text.map(String::into_bytes));
    // Allow `end` one extra byte, so that a range can include a maximum-length key.
    let max = limits.key_bytes_max + usize::from(name == "end");
    match bytes.as_ref().map(Vec::len).filter(|length| *length > max) {
        Some(length) => Err(bad_request(format!("{name}: {length} bytes; the maximum is {max}"))),
        None => Ok(bytes),
    }
}

fn bad_request(reason: impl Into<String>) -> ApiError {
    ApiError::bad_request("", reason)
}
