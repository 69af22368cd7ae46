//! Reads request bodies and wraps response bodies, charging their memory to the node's [`Budget`].

use std::ops::Deref;

use axum::{
    body::{Body, Bytes, HttpBody},
    http::StatusCode,
    response::Response,
};
use http_body_util::BodyExt;
use serde::de::DeserializeOwned;

use super::{
    error::ApiError,
    parse::body_too_long,
    request::json::{BYTE_ORDER_MARK, cause},
};
use crate::{
    budget::{Budget, COUNTED_BYTES_MIN, Full, Share},
    env::{Env, within},
    front::Front,
};

/// Maximum size of an admin command, in bytes. The limit is low because parsed JSON takes many times as much memory.
const COMMAND_BYTES_MAX: usize = 1 << 20;

/// Charges a response body to the budget until the client has read it or disconnected. Small bodies are not charged.
pub(super) async fn hold(budget: &Budget, answer: Response) -> Result<Response, Full> {
    let bytes = answer.body().size_hint().lower();
    if bytes < COUNTED_BYTES_MIN {
        return Ok(answer);
    }
    // A value near the size limit can exceed the whole pool once it is encoded as JSON. Cap the reservation, so that
    // such a response succeeds when the pool is otherwise unused.
    hold_with(budget.answers.take_or_all(bytes as usize)?, answer).await
}

/// Attaches the reservation `share` to a response, to be released when the client has read the body or disconnected.
pub(super) async fn hold_with(share: impl Send + 'static, answer: Response) -> Result<Response, Full> {
    let (head, body) = answer.into_parts();
    let bytes = body.collect().await.map_err(|_| Full)?.to_bytes();
    Ok(Response::from_parts(head, Body::from(held(bytes, share))))
}

/// Ties the reservation `share` to the lifetime of `bytes`. Attaching it to the body would release it too soon: hyper
/// drops a body early, but keeps its bytes until they are written.
pub(super) fn held(bytes: Bytes, share: impl Send + 'static) -> Bytes {
    Bytes::from_owner(Held { bytes, _share: share })
}

/// Response bytes together with the memory reservation that covers them.
struct Held<S> {
    bytes: Bytes,
    _share: S,
}

impl<S> AsRef<[u8]> for Held<S> {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// A complete request body together with its memory reservation.
pub(super) struct Received {
    pub bytes: Bytes,
    _shares: Vec<Share>,
}

impl Deref for Received {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Reads a request body of at most `body-bytes-max`. Fails with 408 unless it arrives within `request-deadline`.
pub(super) async fn read_body<E: Env>(front: &Front<E>, body: Body) -> Result<Received, ApiError> {
    read_at_most(front, body, front.limits.body_bytes_max, || body_too_long(&front.limits)).await
}

/// Reads and parses the JSON body of an admin command. `mistake` is the prefix of the error message for invalid JSON.
pub(super) async fn read_json<E: Env, T: DeserializeOwned>(
    front: &Front<E>,
    body: Body,
    mistake: &str,
) -> Result<T, ApiError> {
    json_of_at_most(front, body, front.limits.body_bytes_max.min(COMMAND_BYTES_MAX), mistake).await
}

/// Reads and parses a JSON body that contains escaped keys. Unlike [`read_json`], this ignores `body-bytes-max`,
/// because the longest keys must fit however low that limit is.
pub(super) async fn read_long_json<E: Env, T: DeserializeOwned>(
    front: &Front<E>,
    body: Body,
    mistake: &str,
) -> Result<T, ApiError> {
    // A range has two keys, and each key byte takes up to five bytes once escaped.
    json_of_at_most(front, body, COMMAND_BYTES_MAX + 10 * front.limits.key_bytes_max, mistake).await
}

async fn json_of_at_most<E: Env, T: DeserializeOwned>(
    front: &Front<E>,
    body: Body,
    max: usize,
    mistake: &str,
) -> Result<T, ApiError> {
    let too_long = || ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, "", format!("the body is larger than {max} bytes"));
    let body = read_at_most(front, body, max, too_long).await?;
    let text = body.strip_prefix(BYTE_ORDER_MARK).unwrap_or(&body);
    serde_json::from_slice(text).map_err(|error| ApiError::bad("", format!("{mistake}: {}", cause(text, &error))))
}

async fn read_at_most<E: Env>(
    front: &Front<E>,
    body: Body,
    max: usize,
    too_long: impl FnOnce() -> ApiError,
) -> Result<Received, ApiError> {
    let patience = front.limits.request_deadline;
    let Some(read) = within(&front.env, patience, receive(body, max, &front.budget)).await else {
        let why = format!("the body did not arrive within {patience:?} (limits.request-deadline)");
        return Err(ApiError::new(StatusCode::REQUEST_TIMEOUT, "", why));
    };
    read?.ok_or_else(too_long)
}

/// Collects a request body, or returns `None` if it exceeds `max` bytes.
///
/// The buffer grows only as data arrives, so a client that announces a large body and sends nothing takes no memory.
/// Frames are copied, because each would otherwise keep one of hyper's buffers alive.
async fn receive(mut body: Body, max: usize, budget: &Budget) -> Result<Option<Received>, ApiError> {
    let (mut bytes, mut shares) = (Vec::new(), Vec::new());
    let most = body.size_hint().exact().map_or(max, |announced| usize::try_from(announced).unwrap_or(usize::MAX));
    if most > max {
        return Ok(None);
    }
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| ApiError::bad("", format!("the body is incomplete: {error}")))?;
        let Ok(part) = frame.into_data() else { continue };
        let needed = bytes.len() + part.len();
        if needed > most {
            return Ok(None);
        }
        if needed > bytes.capacity() {
            let capacity = needed.max(2 * bytes.capacity()).min(most);
            let (more, is_short) = (capacity - bytes.capacity(), most as u64 <= COUNTED_BYTES_MIN);
            let spare = |full| if is_short { budget.short_requests.take(more) } else { Err(full) };
            let share = budget.requests.take(more).or_else(spare);
            shares.push(share.map_err(|full| ApiError::of("", full))?);
            bytes.reserve_exact(capacity - bytes.len());
        }
        bytes.extend_from_slice(&part);
    }
    Ok(Some(Received { bytes: bytes.into_boxed_slice().into(), _shares: shares }))
}
