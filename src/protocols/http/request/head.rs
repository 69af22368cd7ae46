//! Rejects requests with headers or parameters that their route cannot honour, before the body is read.

use http::{HeaderMap, HeaderName, Method, StatusCode, header, request::Parts};
use matrixkv_base::config::Limits;
use matrixkv_client::{KEY_PATH, api::batch};

use crate::{
    error::ApiError,
    parse::{IDEMPOTENCY_KEY, TTL_HEADER, body_too_long},
};

/// Values of `Content-Encoding` that mean an unencoded body. Some clients put the character set into this header.
const IDENTITY_ENCODINGS: [&str; 6] = ["", "identity", "utf-8", "utf8", "binary", "none"];

/// The headers that make a request conditional. The only writes that accept them are single-key writes.
const CONDITIONAL_HEADERS: [HeaderName; 3] = [header::IF_MATCH, header::IF_NONE_MATCH, header::IF_UNMODIFIED_SINCE];

/// Returns whether `method` is read-only, that is, GET or HEAD.
pub fn is_read_only_method(method: &Method) -> bool {
    matches!(*method, Method::GET | Method::HEAD)
}

/// Returns the request's `Content-Length`, if it has a valid one.
pub fn content_length(headers: &HeaderMap) -> Option<usize> {
    headers.get(header::CONTENT_LENGTH)?.to_str().ok()?.parse().ok()
}

/// Runs the header checks that apply to all routes. Also rejects headers meant for single-key writes, such as
/// `If-Match` and `Idempotency-Key`, on routes that do not support them.
pub fn validate_headers(head: &Parts, limits: &Limits) -> Result<(), ApiError> {
    let headers = &head.headers;
    if content_length(headers).is_some_and(|bytes| bytes > limits.body_bytes_max) {
        return Err(body_too_long(limits));
    }
    if !header_has_only(headers, &header::TRANSFER_ENCODING, &["chunked", "identity"]) {
        return Err(ApiError::new(StatusCode::NOT_IMPLEMENTED, "", "transfer-encoding: only chunked is supported"));
    }
    if !header_has_only(headers, &header::EXPECT, &["", "100-continue"]) {
        return Err(ApiError::new(StatusCode::EXPECTATION_FAILED, "", "expect: only 100-continue is supported"));
    }
    if is_read_only_method(&head.method) { Ok(()) } else { check_write_request_head(head) }
}

fn check_write_request_head(Parts { method, uri, headers, .. }: &Parts) -> Result<(), ApiError> {
    if method != Method::DELETE && !header_has_only(headers, &header::CONTENT_ENCODING, &IDENTITY_ENCODINGS) {
        let reason = "content-encoding: encoded bodies are not supported; omit this header to store the value as sent";
        return Err(ApiError::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, "", reason));
    }
    reject_headers(
        headers,
        &[header::CONTENT_RANGE, header::RANGE],
        "a write changes the whole value, not a part of it",
    )?;
    reject_headers(headers, &[TTL_HEADER], "a TTL is a parameter, as in ?ttl=30s")?;
    let path = uri.path();
    if path.starts_with(KEY_PATH) || matches!(path, "/set" | "/delete" | "/import") {
        return Ok(());
    }
    if path == batch::BATCH_ENDPOINT_PATH {
        let names = [header::IF_MATCH, header::IF_NONE_MATCH, IDEMPOTENCY_KEY, super::session::CLIENT_SESSION];
        reject_headers(headers, &names, "in a batch it is a field of each part")?;
    }
    reject_headers(headers, &CONDITIONAL_HEADERS, "only PUT and DELETE /kv/KEY, /set, /delete and /import take it")?;
    if path != "/txn" {
        let names = [IDEMPOTENCY_KEY, super::session::CLIENT_SESSION];
        reject_headers(headers, &names, "only PUT and DELETE /kv/KEY, /set, /delete, /import and /txn take it")?;
    }
    // Reject a body: a client might send a range in it, but a consistent snapshot always covers all keys.
    if path == "/cuts" && content_length(headers).is_some_and(|bytes| bytes > "null".len()) {
        return Err(ApiError::bad_request(
            "",
            format!("{method} {path} takes no body; a snapshot always covers all keys"),
        ));
    }
    let takes_parameters = path == "/export" || method == Method::DELETE && path == "/cuts";
    if !takes_parameters && uri.query().is_some_and(|query| !query.is_empty()) {
        return Err(ApiError::bad_request(
            "",
            format!("{method} {path} takes no parameters, only the fields of its body"),
        ));
    }
    Ok(())
}

/// Fails with status 400 and the message `reason` if any of the headers `names` is present.
fn reject_headers(headers: &HeaderMap, names: &[HeaderName], reason: &str) -> Result<(), ApiError> {
    let found = names.iter().find(|name| headers.contains_key(*name));
    found.map_or(Ok(()), |name| Err(ApiError::bad_request("", format!("{name}: {reason}"))))
}

/// Returns whether every element of the comma-separated header `name` is in `valid`, ignoring case.
fn header_has_only(headers: &HeaderMap, name: &HeaderName, valid: &[&str]) -> bool {
    let mut members = headers.get_all(name).iter().flat_map(|line| line.as_bytes().split(|byte| *byte == b','));
    members.all(|member| valid.iter().any(|valid| member.trim_ascii().eq_ignore_ascii_case(valid.as_bytes())))
}
