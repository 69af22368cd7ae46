//! Parses the body of `POST /batch`, which has one operation (a *part*) per line. A malformed line fails the whole
//! batch. An operation with an invalid field value, or over a size limit, fails on its own.

use std::{borrow::Cow, time::Duration};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::Bytes;
use http::StatusCode;
use matrixkv_base::{
    config::Limits,
    wire::{Edit, Op, Read, ReadDetail, Ttl, When, Write, WriteReplyDetail},
};
use matrixkv_client::api::batch::{BATCH_OPERATIONS_MAX, BatchOperation, BatchOperationKind, BorrowedJsonString};
use matrixkv_node::access::Caller;

use super::{json::BYTE_ORDER_MARK, session::ClientSession};
use crate::{
    error::ApiError,
    parse::{self, IDEMPOTENCY_KEY_BYTES_MAX, check_key_bytes, check_value_bytes},
};

/// Maximum length of the error message for a malformed line, in characters. The message may quote the line.
const ERROR_CHARS_MAX: usize = 400;

/// Parses a batch body into operations.
pub struct BatchParser<'a> {
    pub body: &'a Bytes,
    pub limits: &'a Limits,
    pub caller: &'a Caller,
    pub unix_time: Duration,
    /// The metadata that each read in the batch returns along with the value.
    pub read_detail: ReadDetail,
}

impl BatchParser<'_> {
    /// Returns the operation on each line of the batch, or that line's validation error. The outer error rejects the
    /// whole batch.
    pub fn parse_parts(&self) -> Result<Vec<Result<Op, ApiError>>, ApiError> {
        let text = str::from_utf8(self.body.strip_prefix(BYTE_ORDER_MARK).unwrap_or(self.body));
        let text =
            text.map_err(|_| bad_request("the body is not UTF-8; key-base64 and value-base64 take other bytes"))?;
        let mut parts = Vec::new();
        for (line_number, line) in (1..).zip(text.lines()).filter(|(_, line)| !line.trim_ascii().is_empty()) {
            if parts.len() == BATCH_OPERATIONS_MAX {
                let reason = format!("a batch has more than {BATCH_OPERATIONS_MAX} parts");
                return Err(ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, "", reason));
            }
            parts.push(self.parse_operation(parse_line(line_number, line)?));
        }
        if parts.is_empty() {
            return Err(bad_request(r#"the body is empty; a batch has lines such as {"op":"get","key":"a"}"#));
        }
        Ok(parts)
    }

    fn parse_operation(&self, part: BatchOperation<'_>) -> Result<Op, ApiError> {
        let BatchOperation { op, key, key_base64, value, value_base64, ttl, if_match, if_none_match, .. } = part;
        let BatchOperation { client_session, idempotency_key, .. } = part;
        let key = self.field_bytes("key", key, key_base64)?.ok_or_else(|| bad_request("the field key is missing"))?;
        check_key_bytes("", &key, self.limits)?;
        // Copy the key. The slow request log retains keys, and a slice would keep the whole body alive.
        let key = Bytes::copy_from_slice(&key);
        let edit = match (op, self.field_bytes("value", value, value_base64)?) {
            (BatchOperationKind::Set, Some(value)) => Edit::Put(value),
            (BatchOperationKind::Set, None) => return Err(bad_request("the field value is missing")),
            (_, Some(_)) => return Err(bad_request("value: only allowed for set")),
            (_, None) if ttl.is_some() => return Err(bad_request("ttl: only allowed for set")),
            (BatchOperationKind::Delete, None) => Edit::Remove,
            (BatchOperationKind::Get, None) => {
                if [&if_match, &if_none_match, &client_session, &idempotency_key].iter().any(|field| field.is_some()) {
                    return Err(bad_request("get takes only a key; conditions and retry ids are for set and delete"));
                }
                return Ok(Op::Read(Read { key, requested_fields: self.read_detail }));
            }
        };
        check_value_bytes("", edit.value_bytes(), self.limits)?;
        let ttl = ttl.map_or(Ok(Ttl::Forever), |BorrowedJsonString(ttl)| parse::parse_ttl_duration(&ttl))?;
        let when = condition(if_match, if_none_match)?;
        let write = Write {
            precondition: when,
            ttl,
            reply_detail: WriteReplyDetail::Version,
            ..Write::unconditional(key, edit)
        };
        if idempotency_key
            .as_ref()
            .is_some_and(|BorrowedJsonString(name)| !(1..=IDEMPOTENCY_KEY_BYTES_MAX).contains(&name.len()))
        {
            return Err(bad_request(format!("idempotency-key: must be 1 to {IDEMPOTENCY_KEY_BYTES_MAX} bytes long")));
        }
        // Derive the write id as `/kv/KEY` does, so that a write can be retried through either route.
        Ok(Op::Write(match (client_session, idempotency_key) {
            (Some(BorrowedJsonString(session)), _) => {
                write.in_session(ClientSession::parse(&session)?.to_write_sequence(self.caller, self.unix_time)?)
            }
            (None, Some(BorrowedJsonString(name))) => write.with_idempotency_key(name.as_bytes()),
            (None, None) => write,
        }))
    }

    /// Returns the bytes of a field given as either text or base64. Text without escape sequences is not copied.
    fn field_bytes(
        &self,
        name: &str,
        text: Option<BorrowedJsonString<'_>>,
        base64: Option<BorrowedJsonString<'_>>,
    ) -> Result<Option<Bytes>, ApiError> {
        Ok(match (text, base64) {
            (Some(_), Some(_)) => return Err(bad_request(format!("{name} and {name}-base64 exclude each other"))),
            (Some(BorrowedJsonString(Cow::Borrowed(text))), None) => Some(self.body.slice_ref(text.as_bytes())),
            (Some(BorrowedJsonString(Cow::Owned(text))), None) => Some(text.into()),
            (None, Some(BorrowedJsonString(base64))) => Some(
                BASE64_STANDARD
                    .decode(&*base64)
                    .map_err(|error| bad_request(format!("{name}-base64: {error}")))?
                    .into(),
            ),
            (None, None) => None,
        })
    }
}

/// Parses one line of a batch. `line_number` is only for the error message.
fn parse_line(line_number: usize, line: &str) -> Result<BatchOperation<'_>, ApiError> {
    const EXPECTED_FORMAT_MESSAGE: &str = "each line of a batch is one JSON object";
    let malformed = |reason: &str| bad_request(format!("line {line_number}: {reason}"));
    // Require an object explicitly, because serde would also accept the fields as a positional array.
    if !line.trim_ascii_start().starts_with('{') {
        return Err(malformed(EXPECTED_FORMAT_MESSAGE));
    }
    serde_json::from_str(line).map_err(|error| {
        // Drop serde's line number: it sees only this line, so it always reports line 1.
        let cause = super::json::describe_error(line.as_bytes(), &error).replace(" at line 1 column ", " at column ");
        let cause: String = cause.chars().take(ERROR_CHARS_MAX).collect();
        if error.is_data() { malformed(&cause) } else { malformed(&format!("{cause}; {EXPECTED_FORMAT_MESSAGE}")) }
    })
}

fn condition(
    if_match: Option<BorrowedJsonString<'_>>,
    if_none_match: Option<BorrowedJsonString<'_>>,
) -> Result<When, ApiError> {
    match (if_match.as_ref().map(|text| &*text.0), if_none_match.as_ref().map(|text| &*text.0)) {
        (None, None) => Ok(When::Always),
        (Some(_), Some(_)) => Err(bad_request("if-match and if-none-match exclude each other")),
        (None, Some("*")) => Ok(When::Absent),
        (None, Some(_)) => Err(bad_request("if-none-match: only * is supported in a batch")),
        (Some("*"), None) => Ok(When::Present),
        (Some(tag), None) => {
            // Accept quotes around the version, since a client may have copied it from an `ETag` of `/kv/KEY`.
            let digits = tag.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')).unwrap_or(tag);
            let version = digits.parse().ok().filter(|version: &u64| version.to_string() == digits);
            version.map(When::Version).ok_or_else(|| bad_request("if-match: expected a version or *"))
        }
    }
}

fn bad_request(reason: impl Into<String>) -> ApiError {
    ApiError::bad_request("", reason)
}
