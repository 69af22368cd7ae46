//! Routes that work on key ranges and shard boundaries: `/watch`, `/delete-range`, `/merge` and `/presplit`.

use axum::{
    Extension,
    body::Body,
    http::{HeaderMap, Method, StatusCode, Uri, header},
    response::{IntoResponse, Response},
};
use serde::de::DeserializeOwned;

use super::{
    answers::{answer_data, json, plain_error},
    authorized::{Authorized, demand_writer},
    bodies::read_body,
    error::ApiError,
    event_source,
    request::{json::BYTE_ORDER_MARK, keys},
    stream,
};
use crate::{
    api::{Outcome, watch::Watch},
    env::Env,
    front::{Admin, Front},
    watch::Ids,
};

/// Handles `GET /watch`, and `POST /watch`, which takes the same parameters as a JSON body.
pub(super) async fn watch<E: Env>(
    Authorized(front): Authorized<E>,
    method: Method,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Response {
    let answer = async {
        let asked: Watch = if method == Method::POST { read(&front, body).await? } else { keys::watch_of(&uri)? };
        let start = keys::start(asked, &headers, &front.limits)?;
        let _in_flight = front.admit("watch").map_err(|full| ApiError::of("", full))?;
        let ids = if method == Method::POST { Ids::Whole } else { Ids::Bounded };
        let watcher = front.watch(start, ids).await?;
        let events = (method != Method::HEAD).then(|| Extension(stream::events(front.env.clone(), watcher)));
        Ok::<_, ApiError>((event_source::HEADERS, [(header::CONNECTION, "close")], events, ()).into_response())
    };
    answer.await.unwrap_or_else(|error| plain_error(&error))
}

/// Handles `POST /delete-range`: deletes all keys in a range or with a prefix.
pub(super) async fn delete_range<E: Env>(Authorized(front): Authorized<E>, body: Body) -> Response {
    let deleted = async {
        demand_writer(front.caller())?;
        let range = keys::to_delete(read(&front, body).await?, &front.limits)?;
        let _in_flight = front.admit("delete_range").map_err(|full| ApiError::of("", full))?;
        Ok::<_, ApiError>(front.delete_range(range).await?)
    };
    deleted.await.map_or_else(|error| plain_error(&error), |()| json(StatusCode::OK, &Outcome::default()))
}

/// Handles `POST /merge {"key": ...}`: merges the shard that starts at the key into its left neighbour.
pub(super) async fn merge<E: Env>(front: Admin<E>, body: Body) -> Response {
    match read(&front, body).await.and_then(|boundary| keys::boundary(boundary, &front.limits)) {
        Err(error) => plain_error(&error),
        Ok(key) => {
            let name = String::from_utf8_lossy(&key).into_owned();
            answer_data(&name, front.merge(key.into()).await, false)
        }
    }
}

/// Handles `POST /presplit {"key": ...}`: splits a shard ahead of a bulk load. Unlike `/split`, this does not pin the
/// boundary, so a later merge may remove it.
pub(super) async fn presplit<E: Env>(front: Admin<E>, body: Body) -> Response {
    match read(&front, body).await.and_then(|boundary| keys::boundary(boundary, &front.limits)) {
        Err(error) => plain_error(&error),
        Ok(key) => {
            let name = String::from_utf8_lossy(&key).into_owned();
            answer_data(&name, front.split(key.into(), false).await, false)
        }
    }
}

/// Reads a request body and parses it as a JSON object.
pub(super) async fn read<E: Env, T: DeserializeOwned>(front: &Front<E>, body: Body) -> Result<T, ApiError> {
    let body = read_body(front, body).await?;
    let text = body.strip_prefix(BYTE_ORDER_MARK).unwrap_or(&body);
    // Require an object explicitly, because serde would also accept the fields as a positional array.
    if !text.trim_ascii_start().starts_with(b"{") {
        return Err(ApiError::bad("", "the body is not a JSON object"));
    }
    serde_json::from_slice(text).map_err(|error| {
        let cause: String = super::request::json::cause(text, &error).chars().take(400).collect();
        ApiError::bad("", format!("the body is not valid: {cause}"))
    })
}
