//! Answers with JSON: those to requests for keys, and errors.

use axum::{
    body::Body,
    http::{HeaderMap, StatusCode, header},
    response::{IntoResponse, Response},
};
use base64::{Engine as _, prelude::BASE64_STANDARD};
use serde::Serialize;

use super::error::ApiError;
use crate::{
    api::{
        Outcome,
        keys::{Read, Written},
    },
    client::route_hint::{ROUTE_HINT, RouteHint, WANT_ROUTE_HINT},
    error::Error,
};

/// Bytes that are enough for most answers without a value.
const SHORT_BYTES: usize = 128;

/// These bytes as base64, where JSON cannot carry them as text.
pub(super) fn exact(bytes: &[u8]) -> Option<String> {
    str::from_utf8(bytes).is_err().then(|| BASE64_STANDARD.encode(bytes))
}

/// The answer to a write, or to a read that failed.
pub(super) fn answer_data<T>(key: &str, result: Result<T, Error>, is_read: bool) -> Response {
    match result {
        Ok(_) => json(StatusCode::OK, &Written { key, error: "", code: None, next_number: None }),
        Err(error) if is_read => get_error(&ApiError::of(key, error)),
        Err(error) => plain_error(&ApiError::of(key, error)),
    }
}

/// The reason for a 412 at a key with this version.
pub(super) fn unmet(version: Option<u64>) -> String {
    let current = version.map_or("is missing".into(), |version| format!("has version {version}"));
    format!("the condition does not hold: the key {current}")
}

/// The answer to a read whose conditions ask for this status instead of the value.
pub(super) fn withheld(key: &str, status: StatusCode, version: Option<u64>) -> Response {
    match status {
        StatusCode::NOT_MODIFIED => status.into_response(),
        _ => without_value(&ApiError::new(status, key, unmet(version)), version.is_some()),
    }
}

/// Whether a request with these headers asks for a [`RouteHint`].
pub(super) fn wants_hint(headers: &HeaderMap) -> bool {
    headers.get(WANT_ROUTE_HINT).is_some_and(|wish| wish != "0")
}

/// Adds the header, if the node has a hint.
pub(super) fn add_hint(answer: &mut Response, hint: Option<RouteHint>) {
    if let Some(hint) = hint {
        answer.headers_mut().insert(ROUTE_HINT, hint.to_string().try_into().expect("it has digits and base64"));
    }
}

/// A version as an `ETag`.
pub(super) fn tag_of(version: u64) -> String {
    format!("\"{version}\"")
}

fn without_value(ApiError { status, code, key, error, .. }: &ApiError, found: bool) -> Response {
    let (key, error) = (key.into(), error.into());
    json(*status, &Read { key, value: "".into(), error, code: Some(*code), found, value_base64: None })
}

/// An error of anything but a read.
pub(super) fn plain_error(error: &ApiError) -> Response {
    let ApiError { status, code, key, error, next_number, retry_after } = error;
    let mut answer = json(*status, &Written { key, error, code: Some(*code), next_number: *next_number });
    if let Some(seconds) = retry_after {
        answer.headers_mut().insert(header::RETRY_AFTER, (*seconds).into());
    }
    answer
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        plain_error(&self)
    }
}

/// The answer to a command that is done.
pub(super) fn done() -> Response {
    json(StatusCode::OK, &Outcome::default())
}

/// An error of a read. It has a value and `found` as well.
pub(super) fn get_error(error: &ApiError) -> Response {
    without_value(error, false)
}

/// An answer as JSON.
pub(super) fn json<T: Serialize>(status: StatusCode, answer: &T) -> Response {
    let mut body = Vec::with_capacity(SHORT_BYTES);
    serde_json::to_writer(&mut body, answer).expect("our answers are JSON");
    json_body(status, body.into())
}

/// An answer whose body is JSON already.
pub(super) fn json_body(status: StatusCode, body: Body) -> Response {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, header::HeaderValue::from_static("application/json"));
    response
}

/// The answer to a request of an administrator that failed.
pub(super) fn refused(failure: &Error) -> Response {
    plain_error(&failure.clone().into())
}
