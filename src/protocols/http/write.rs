//! Executes a single-key write with its conditions, TTL, and idempotency key or client session. Shared by `/kv/KEY`,
//! `/set`, `/delete` and `/import`.

use axum_core::response::{IntoResponse, Response};
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, StatusCode, header};
use matrixkv_base::{
    probe::probe,
    wire::{self, ConditionalWriteResult, Edit, Ttl, When, WriteReplyDetail},
};
use matrixkv_env::within;
use matrixkv_node::{
    error::{Cause, Error},
    gateway::Gateway,
};

use super::{
    error::ApiError,
    parse::{check_key_bytes, parse_idempotency_key},
    request::{conditions::Conditions, session::ClientSession},
    responses::{condition_failed_message, error_response, format_etag, key_response},
};

/// Maximum number of attempts for a write whose condition lists several ETags. A shard compares only one version per
/// attempt, and reports the current version if that fails. Two attempts therefore suffice, unless the list
/// contains versions that the key has not reached yet.
const CONDITIONAL_WRITE_ATTEMPTS_MAX: u8 = 8;

/// The options of a single-key write, parsed from the request's headers and query.
pub(super) struct WriteOptions {
    conditions: Conditions,
    ttl: Ttl,
    /// The `Idempotency-Key` header. `None` if the write has a session, which takes precedence.
    idempotency_key: Option<HeaderValue>,
    session: Option<ClientSession>,
}

impl WriteOptions {
    pub fn new(headers: &HeaderMap, ttl: Ttl) -> Result<WriteOptions, ApiError> {
        let idempotency_key = parse_idempotency_key(headers)?;
        let conditions = Conditions::for_write(headers)?;
        let session = ClientSession::from_headers(headers)?;
        // A client session stores only one result for each write. Reject conditions that may take several write
        // attempts to evaluate, such as a list of several ETags.
        if session.is_some() && !conditions.can_check_in_one_write() {
            let reason = "client-session: a session supports only if-match with one ETag or *, and if-none-match: *";
            return Err(ApiError::bad_request("", reason));
        }
        Ok(WriteOptions { conditions, ttl, idempotency_key: idempotency_key.filter(|_| session.is_none()), session })
    }

    /// Returns whether the write has no conditions, TTL, idempotency key or session.
    pub fn has_no_options(&self) -> bool {
        self.conditions.is_empty()
            && self.ttl == Ttl::Forever
            && self.idempotency_key.is_none()
            && self.session.is_none()
    }

    /// Applies `edit` to `key` and builds the response. `name` is the key as the response shows it.
    pub async fn run(&self, gateway: &Gateway, name: &str, key: Bytes, edit: Edit) -> Result<Response, ApiError> {
        check_key_bytes(name, &key, &gateway.limits)?;
        let write = self.build_attempt(&key, &edit, self.conditions.initial_write_condition(), 0);
        let write = match &self.session {
            Some(session) => write.in_session(session.to_write_sequence(gateway.caller(), gateway.env.unix_time())?),
            None => write,
        };
        let _in_flight = gateway.admit(write.operation_name()).map_err(|full| ApiError::for_key(name, full))?;
        let deadline = gateway.env.now() + gateway.limits.request_deadline;
        let mut result = gateway.write(write).await;
        for attempt in 1.. {
            let ConditionalWriteResult { is_applied, version } = match result {
                Ok(written) => written.condition_result,
                failed => return Ok(key_response(name, failed, false)),
            };
            let Some(when) = self.conditions.condition_for_retry(version).filter(|_| !is_applied) else {
                let response =
                    if is_applied { key_response(name, Ok(()), false) } else { precondition_failed(name, version) };
                return Ok((version.map(|version| [(header::ETAG, format_etag(version))]), response).into_response());
            };
            assert!(self.session.is_none(), "a write in a client session must need only one attempt");
            if attempt == CONDITIONAL_WRITE_ATTEMPTS_MAX || gateway.env.now() >= deadline {
                break;
            }
            probe!(Protocols, "a write with a list of tags is tried again with the version that it has found");
            let retry = Box::pin(gateway.write(self.build_attempt(&key, &edit, when, attempt)));
            let timed_out =
                || Err(Error::unknown_outcome(Cause::Unavailable, "the outcome is unknown (limits.request-deadline)"));
            result = within(&gateway.env, deadline.since(gateway.env.now()), retry).await.unwrap_or_else(timed_out);
        }
        Err(ApiError::for_key(
            name,
            Error::new(Cause::KeyContended, "the key was not changed in time; If-Match with one ETag is faster"),
        ))
    }

    /// Builds the shard write for one attempt of a conditional request. Each attempt gets its own write id, under which
    /// the shard stores the result for deduplication. If the client retries the request, each attempt therefore gets
    /// the same result as before.
    fn build_attempt(&self, key: &Bytes, edit: &Edit, when: When, attempt: u8) -> wire::Write {
        let plain = wire::Write::unconditional(key.clone(), edit.clone());
        let write = wire::Write { precondition: when, ttl: self.ttl, reply_detail: WriteReplyDetail::Version, ..plain };
        match &self.idempotency_key {
            // Give each attempt its own idempotency key, by appending `attempt` zero bytes to the client's. Header
            // values cannot contain zero bytes, so the result cannot collide with another request's idempotency key.
            Some(idempotency_key) => {
                write.with_idempotency_key(&[idempotency_key.as_bytes(), &vec![0; attempt.into()]].concat())
            }
            None => write,
        }
    }
}

/// Builds the 412 response to a write whose condition did not hold.
fn precondition_failed(name: &str, version: Option<u64>) -> Response {
    let reason = format!("nothing was changed, since {}", condition_failed_message(version));
    error_response(&ApiError::new(StatusCode::PRECONDITION_FAILED, name, reason))
}
