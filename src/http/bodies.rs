//! Bodies of requests and answers, which count as [`crate::front::BodyMemory`].

use std::{error::Error, ops::Deref};

use axum::{
    body::{Body, Bytes, HttpBody},
    http::StatusCode,
    response::Response,
};
use http_body_util::{BodyExt, LengthLimitError, Limited};

use super::parse::ApiError;
use crate::{
    env::{Env, within},
    front::{BodyMemory, COUNTED_BYTES_MIN, Front, Full, Share},
};

/// Counts the body of an answer until the client has read it or is gone.
pub(super) async fn hold(memory: &BodyMemory, answer: Response) -> Result<Response, Full> {
    let bytes = answer.body().size_hint().lower();
    if bytes < COUNTED_BYTES_MIN {
        return Ok(answer);
    }
    let share = memory.for_answer(bytes)?;
    let (head, body) = answer.into_parts();
    let bytes = body.collect().await.map_err(|_| Full)?.to_bytes();
    Ok(Response::from_parts(head, Body::from(Bytes::from_owner(Answer { bytes, _share: share }))))
}

/// The body of an answer with its memory. hyper drops the body early, but keeps its bytes until they are written.
struct Answer {
    bytes: Bytes,
    _share: Share,
}

impl AsRef<[u8]> for Answer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// The body of a request with its memory.
pub(super) struct Received {
    bytes: Bytes,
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
    let (max, patience) = (front.limits.body_bytes_max, front.limits.request_deadline);
    let Some(read) = within(&front.env, patience, receive(Limited::new(body, max), &front.memory)).await else {
        let why = format!("the body did not arrive within {patience:?} (limits.request-deadline)");
        return Err(ApiError::new(StatusCode::REQUEST_TIMEOUT, "", why));
    };
    match read {
        Ok(body) => Ok(body),
        Err(error) if error.is::<Full>() => Err(ApiError::overloaded("", &error)),
        Err(error) if error.is::<LengthLimitError>() => {
            let why = format!("the body is larger than {max} bytes (limits.body-bytes-max)");
            Err(ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, "", why))
        }
        Err(error) => Err(ApiError::bad("", format!("the body is incomplete: {error}"))),
    }
}

/// Bytes count when they arrive, so that a client which announces a long body and sends nothing takes no memory.
async fn receive(mut body: Limited<Body>, memory: &BodyMemory) -> Result<Received, Box<dyn Error + Send + Sync>> {
    let (mut parts, mut shares) = (Vec::new(), Vec::new());
    while let Some(frame) = body.frame().await {
        let Ok(part) = frame?.into_data() else { continue };
        shares.push(memory.for_request(part.len())?);
        parts.push(part);
    }
    let bytes = if parts.len() == 1 { parts.remove(0) } else { parts.concat().into() };
    Ok(Received { bytes, _shares: shares })
}
