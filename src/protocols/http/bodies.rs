//! Reads request bodies and wraps response bodies, charging their memory to the node's [`ClientResourcePools`].

use std::ops::Deref;

use axum_core::{body::Body, response::Response};
use bytes::Bytes;
use http::StatusCode;
use http_body_util::BodyExt;
use hyper::body::Body as _;
use matrixkv_env::within;
use matrixkv_node::{
    budget::{CHARGED_RESPONSE_BYTES_MIN, ClientResourcePools, PoolExhausted, Reservation},
    gateway::Gateway,
};
use serde::de::DeserializeOwned;

use super::{
    error::ApiError,
    parse::body_too_long,
    request::json::{BYTE_ORDER_MARK, describe_error},
};

/// Maximum size of an admin command, in bytes. The limit is low because parsed JSON takes many times as much memory.
const ADMIN_COMMAND_BYTES_MAX: usize = 1 << 20;

/// Charges a response body to the budget until the client has read it or disconnected. Small bodies are not charged.
pub(super) async fn charge_response(
    budget: &ClientResourcePools,
    response: Response,
) -> Result<Response, PoolExhausted> {
    let bytes = response.body().size_hint().lower();
    if bytes < CHARGED_RESPONSE_BYTES_MIN {
        return Ok(response);
    }
    // A value near the size limit can exceed the whole pool once it is encoded as JSON. Cap the reservation, so that
    // such a response succeeds when the pool is otherwise unused.
    attach_reservation_to_response(budget.response_bytes.try_reserve_capped(bytes as usize)?, response).await
}

/// Attaches a memory reservation to a response, to be released when the client has read the body or disconnected.
pub(super) async fn attach_reservation_to_response(
    reservation: impl Send + 'static,
    response: Response,
) -> Result<Response, PoolExhausted> {
    let (head, body) = response.into_parts();
    let bytes = body.collect().await.map_err(|_| PoolExhausted)?.to_bytes();
    Ok(Response::from_parts(head, Body::from(attach_reservation(bytes, reservation))))
}

/// Ties a memory reservation to the lifetime of `bytes`. Attaching it to the body would release it too soon: hyper
/// drops a body early, but keeps its bytes until they are written.
pub(super) fn attach_reservation(bytes: Bytes, reservation: impl Send + 'static) -> Bytes {
    Bytes::from_owner(BytesWithReservation { bytes, _reservation: reservation })
}

/// Response bytes together with the memory reservation that covers them.
struct BytesWithReservation<S> {
    bytes: Bytes,
    _reservation: S,
}

impl<S> AsRef<[u8]> for BytesWithReservation<S> {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// A complete request body together with its memory reservation.
pub(super) struct RequestBody {
    pub bytes: Bytes,
    _reservations: Vec<Reservation>,
}

impl Deref for RequestBody {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Reads a request body of at most `body-bytes-max`. Fails with 408 unless it arrives within `request-deadline`.
pub(super) async fn read_body(gateway: &Gateway, body: Body) -> Result<RequestBody, ApiError> {
    read_body_limited(gateway, body, gateway.limits.body_bytes_max, || body_too_long(&gateway.limits)).await
}

/// Reads and parses the JSON body of an admin command. `error_prefix` is the prefix of the error message for invalid
/// JSON.
pub(super) async fn read_json<T: DeserializeOwned>(
    gateway: &Gateway,
    body: Body,
    error_prefix: &str,
) -> Result<T, ApiError> {
    read_json_limited(gateway, body, gateway.limits.body_bytes_max.min(ADMIN_COMMAND_BYTES_MAX), error_prefix).await
}

/// Reads and parses a JSON body that contains escaped keys. Unlike [`read_json`], this ignores `body-bytes-max`,
/// because the longest keys must fit however low that limit is.
pub(super) async fn read_json_with_keys<T: DeserializeOwned>(
    gateway: &Gateway,
    body: Body,
    error_prefix: &str,
) -> Result<T, ApiError> {
    // A range has two keys, and each key byte takes up to five bytes once escaped.
    read_json_limited(gateway, body, ADMIN_COMMAND_BYTES_MAX + 10 * gateway.limits.key_bytes_max, error_prefix).await
}

/// Reads and parses a JSON body of at most `max` bytes.
pub(super) async fn read_json_limited<T: DeserializeOwned>(
    gateway: &Gateway,
    body: Body,
    max: usize,
    error_prefix: &str,
) -> Result<T, ApiError> {
    let too_long = || ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, "", format!("the body is larger than {max} bytes"));
    let body = read_body_limited(gateway, body, max, too_long).await?;
    let text = body.strip_prefix(BYTE_ORDER_MARK).unwrap_or(&body);
    serde_json::from_slice(text)
        .map_err(|error| ApiError::bad_request("", format!("{error_prefix}: {}", describe_error(text, &error))))
}

async fn read_body_limited(
    gateway: &Gateway,
    body: Body,
    max: usize,
    too_long: impl FnOnce() -> ApiError,
) -> Result<RequestBody, ApiError> {
    let timeout = gateway.limits.request_deadline;
    let Some(read) = within(&gateway.env, timeout, collect_body(body, max, &gateway.resource_pools)).await else {
        let reason = format!("the body did not arrive within {timeout:?} (limits.request-deadline)");
        return Err(ApiError::new(StatusCode::REQUEST_TIMEOUT, "", reason));
    };
    read?.ok_or_else(too_long)
}

/// Collects a request body, or returns `None` if it exceeds `max` bytes.
///
/// The buffer grows only as data arrives, so a client that announces a large body and sends nothing takes no memory.
/// Frames are copied, because each would otherwise keep one of hyper's buffers alive.
async fn collect_body(
    mut body: Body,
    max: usize,
    budget: &ClientResourcePools,
) -> Result<Option<RequestBody>, ApiError> {
    let mut bytes = Vec::new();
    let mut reservations = Vec::new();
    let len_max = body.size_hint().exact().map_or(max, |announced| usize::try_from(announced).unwrap_or(usize::MAX));
    if len_max > max {
        return Ok(None);
    }
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| ApiError::bad_request("", format!("the body is incomplete: {error}")))?;
        let Ok(part) = frame.into_data() else { continue };
        let needed = bytes.len() + part.len();
        if needed > len_max {
            return Ok(None);
        }
        if needed > bytes.capacity() {
            let capacity = needed.max(2 * bytes.capacity()).min(len_max);
            let more = capacity - bytes.capacity();
            let is_short = len_max as u64 <= CHARGED_RESPONSE_BYTES_MIN;
            let use_fallback_pool =
                |full| if is_short { budget.short_request_reserve_bytes.try_reserve(more) } else { Err(full) };
            let reservation = budget.request_body_bytes.try_reserve(more).or_else(use_fallback_pool);
            reservations.push(reservation.map_err(|full| ApiError::for_key("", full))?);
            bytes.reserve_exact(capacity - bytes.len());
        }
        bytes.extend_from_slice(&part);
    }
    Ok(Some(RequestBody { bytes: bytes.into_boxed_slice().into(), _reservations: reservations }))
}
