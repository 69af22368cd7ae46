//! Builders for JSON responses: results of key requests, and errors.

use axum_core::{
    body::Body,
    response::{IntoResponse, Response},
};
use base64::{Engine as _, prelude::BASE64_STANDARD};
use http::{HeaderMap, StatusCode, header};
use matrixkv_client::{
    api::{
        Outcome,
        keys::{Read, Written},
    },
    route_hint::{ROUTE_HINT, RouteHint, WANT_ROUTE_HINT},
};
use matrixkv_node::error::Error;
use serde::Serialize;

use super::error::ApiError;

/// Initial buffer size for a JSON response. Most responses without a value fit.
const INITIAL_BUFFER_BYTES: usize = 128;

/// Returns `bytes` in base64 if they are not UTF-8, and so cannot be sent as a JSON string.
pub(super) fn base64_if_binary(bytes: &[u8]) -> Option<String> {
    str::from_utf8(bytes).is_err().then(|| BASE64_STANDARD.encode(bytes))
}

/// Builds the response to a write of `key`, or to a read of it that failed. For a read (`is_read`), the error body also
/// has the fields `value` and `found`.
pub(super) fn key_response<T>(key: &str, result: Result<T, Error>, is_read: bool) -> Response {
    match result {
        Ok(_) => json(StatusCode::OK, &Written { key, error: "", code: None, next_number: None }),
        Err(error) if is_read => key_read_error(&ApiError::for_key(key, error)),
        Err(error) => error_response(&ApiError::for_key(key, error)),
    }
}

/// Returns the error message for a 412 response. `version` is the key's current version, or `None` if it is missing.
pub(super) fn condition_failed_message(version: Option<u64>) -> String {
    let current = version.map_or("is missing".into(), |version| format!("has version {version}"));
    format!("the condition does not hold: the key {current}")
}

/// Builds the 304 or 412 response to a conditional read, which omits the value.
pub(super) fn conditional_read_response(key: &str, status: StatusCode, version: Option<u64>) -> Response {
    match status {
        StatusCode::NOT_MODIFIED => status.into_response(),
        _ => error_response_for_read(&ApiError::new(status, key, condition_failed_message(version)), version.is_some()),
    }
}

/// Returns whether the request headers ask for a [`RouteHint`].
pub(super) fn wants_route_hint(headers: &HeaderMap) -> bool {
    headers.get(WANT_ROUTE_HINT).is_some_and(|value| value != "0")
}

/// Adds the `Route-Hint` header to a response, if there is a hint.
pub(super) fn add_route_hint(response: &mut Response, hint: Option<RouteHint>) {
    if let Some(hint) = hint {
        response
            .headers_mut()
            .insert(ROUTE_HINT, hint.to_string().try_into().expect("a route hint is a valid header value"));
    }
}

/// Formats a key's version as an `ETag`.
pub(super) fn format_etag(version: u64) -> String {
    format!("\"{version}\"")
}

/// Builds an error response in the JSON format of a read, with an empty `value`.
fn error_response_for_read(ApiError { status, code, key, message: error, .. }: &ApiError, found: bool) -> Response {
    let key = key.into();
    let error = error.into();
    json(*status, &Read { key, value: "".into(), error, code: Some(*code), found, value_base64: None })
}

/// Builds the error response for any request other than a key read.
pub(super) fn error_response(error: &ApiError) -> Response {
    let ApiError { status, code, key, message: error, next_sequence_number, retry_after_secs: retry_after } = error;
    let mut response = json(*status, &Written { key, error, code: Some(*code), next_number: *next_sequence_number });
    if let Some(seconds) = retry_after {
        response.headers_mut().insert(header::RETRY_AFTER, (*seconds).into());
    }
    response
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        error_response(&self)
    }
}

/// Builds the 200 response to a command that has no result.
pub(super) fn ok_response() -> Response {
    json(StatusCode::OK, &Outcome::default())
}

/// Builds the error response for a failed read of a key. Unlike other error responses, it has an empty `value` field
/// and `found: false`.
pub(super) fn key_read_error(error: &ApiError) -> Response {
    error_response_for_read(error, false)
}

/// Builds a response by serializing a value as JSON.
pub(super) fn json<T: Serialize>(status: StatusCode, value: &T) -> Response {
    let mut body = Vec::with_capacity(INITIAL_BUFFER_BYTES);
    serde_json::to_writer(&mut body, value).expect("responses serialize to JSON");
    encoded_json_response(status, body.into())
}

/// Builds a response from a body that is already encoded as JSON.
pub(super) fn encoded_json_response(status: StatusCode, body: Body) -> Response {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, header::HeaderValue::from_static("application/json"));
    response
}

/// Builds the error response for a failed request that concerns no particular key.
pub(super) fn failure_response(failure: &Error) -> Response {
    error_response(&failure.clone().into())
}
