//! Bodies of requests and answers, which count in the [`Budget`].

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

/// Bytes of the longest command of an administrator. Its JSON is parsed into many times as much memory.
const COMMAND_BYTES_MAX: usize = 1 << 20;

/// Counts the body of an answer until the client has read it or is gone.
pub(super) async fn hold(budget: &Budget, answer: Response) -> Result<Response, Full> {
    let bytes = answer.body().size_hint().lower();
    if bytes < COUNTED_BYTES_MIN {
        return Ok(answer);
    }
    // A value near the limit is longer than that as JSON, so it passes if nothing else is counted.
    hold_with(budget.answers.take_or_all(bytes as usize)?, answer).await
}

/// Keeps `share` until the client has read the answer or is gone.
pub(super) async fn hold_with(share: impl Send + 'static, answer: Response) -> Result<Response, Full> {
    let (head, body) = answer.into_parts();
    let bytes = body.collect().await.map_err(|_| Full)?.to_bytes();
    Ok(Response::from_parts(head, Body::from(held(bytes, share))))
}

/// Bytes of an answer with their memory. hyper drops a body early, but keeps its bytes until they are written.
pub(super) fn held(bytes: Bytes, share: impl Send + 'static) -> Bytes {
    Bytes::from_owner(Held { bytes, _share: share })
}

struct Held<S> {
    bytes: Bytes,
    _share: S,
}

impl<S> AsRef<[u8]> for Held<S> {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// The body of a request with its memory.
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

/// Reads a body of at most `body-bytes-max`. It must arrive within `request-deadline`.
pub(super) async fn read_body<E: Env>(front: &Front<E>, body: Body) -> Result<Received, ApiError> {
    read_at_most(front, body, front.limits.body_bytes_max, || body_too_long(&front.limits)).await
}

/// Reads the JSON of an administrator's command. The error of a wrong one begins with `mistake`.
pub(super) async fn read_json<E: Env, T: DeserializeOwned>(
    front: &Front<E>,
    body: Body,
    mistake: &str,
) -> Result<T, ApiError> {
    json_of_at_most(front, body, front.limits.body_bytes_max.min(COMMAND_BYTES_MAX), mistake).await
}

/// As [`read_json`], for a body with escaped keys. These must fit, however low the limit for the bodies of clients is.
pub(super) async fn read_long_json<E: Env, T: DeserializeOwned>(
    front: &Front<E>,
    body: Body,
    mistake: &str,
) -> Result<T, ApiError> {
    // A range has two keys, and a byte of them may take five.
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

/// `None` for a body of more than `max` bytes. The buffer grows when bytes arrive, so that a client which announces a
/// long body and sends nothing takes no memory. Parts are copied, since each would keep a buffer of hyper alive.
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
