//! Routes that work on key ranges and shard boundaries: `/watch`, `/delete-range`, `/merge` and `/presplit`.

use axum_core::{
    body::Body,
    response::{IntoResponse, Response},
};
use http::{HeaderMap, Method, StatusCode, Uri, header};
use matrixkv_client::api::{Outcome, watch::Watch};
use matrixkv_node::{
    gateway::{AdminGateway, Gateway},
    watch::TokenFormat,
};
use serde::de::DeserializeOwned;

use super::{
    authorized::{AuthorizedGateway, require_any_write_access},
    bodies::read_body,
    error::ApiError,
    event_source,
    request::{json::BYTE_ORDER_MARK, keys},
    responses::{error_response, json, key_response},
    stream,
};

/// Handles `GET /watch`, and `POST /watch`, which takes the same parameters as a JSON body.
pub(super) async fn watch(
    AuthorizedGateway(gateway): AuthorizedGateway,
    method: Method,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Response {
    let response = async {
        let request: Watch = if method == Method::POST {
            read_json_object(&gateway, body).await?
        } else {
            keys::parse_watch_query(&uri)?
        };
        let start = keys::parse_watch_start(request, &headers, &gateway.limits)?;
        let _in_flight = gateway.admit("watch").map_err(|full| ApiError::for_key("", full))?;
        let token_format = if method == Method::POST { TokenFormat::Full } else { TokenFormat::LengthLimited };
        let watcher = gateway.watch(start, token_format).await?;
        let mut response = (event_source::EVENT_STREAM_HEADERS, [(header::CONNECTION, "close")], ()).into_response();
        if method != Method::HEAD {
            response.extensions_mut().insert(stream::stream_watch_events(gateway.env.clone(), watcher));
        }
        Ok::<_, ApiError>(response)
    };
    response.await.unwrap_or_else(|error| error_response(&error))
}

/// Handles `POST /delete-range`: deletes all keys in a range or with a prefix.
pub(super) async fn delete_range(AuthorizedGateway(gateway): AuthorizedGateway, body: Body) -> Response {
    let deleted = async {
        require_any_write_access(gateway.caller())?;
        let range = keys::range_to_delete(read_json_object(&gateway, body).await?, &gateway.limits)?;
        let _in_flight = gateway.admit("delete_range").map_err(|full| ApiError::for_key("", full))?;
        Ok::<_, ApiError>(gateway.delete_range(range).await?)
    };
    deleted.await.map_or_else(|error| error_response(&error), |()| json(StatusCode::OK, &Outcome::default()))
}

/// Handles `POST /merge {"key": ...}`: merges the shard that starts at the key into its left neighbour.
pub(super) async fn merge(gateway: AdminGateway, body: Body) -> Response {
    match read_json_object(&gateway, body)
        .await
        .and_then(|boundary| keys::parse_shard_boundary(boundary, &gateway.limits))
    {
        Err(error) => error_response(&error),
        Ok(key) => {
            let name = String::from_utf8_lossy(&key).into_owned();
            key_response(&name, gateway.merge(key.into()).await, false)
        }
    }
}

/// Handles `POST /presplit {"key": ...}`: splits a shard ahead of a bulk load. Unlike `/split`, this does not pin the
/// boundary, so a later merge may remove it.
pub(super) async fn presplit(gateway: AdminGateway, body: Body) -> Response {
    match read_json_object(&gateway, body)
        .await
        .and_then(|boundary| keys::parse_shard_boundary(boundary, &gateway.limits))
    {
        Err(error) => error_response(&error),
        Ok(key) => {
            let name = String::from_utf8_lossy(&key).into_owned();
            key_response(&name, gateway.split(key.into(), false).await, false)
        }
    }
}

/// Reads a request body and parses it as a JSON object.
pub(super) async fn read_json_object<T: DeserializeOwned>(gateway: &Gateway, body: Body) -> Result<T, ApiError> {
    let body = read_body(gateway, body).await?;
    let text = body.strip_prefix(BYTE_ORDER_MARK).unwrap_or(&body);
    // Require an object explicitly, because serde would also accept the fields as a positional array.
    if !text.trim_ascii_start().starts_with(b"{") {
        return Err(ApiError::bad_request("", "the body is not a JSON object"));
    }
    serde_json::from_slice(text).map_err(|error| {
        let cause: String = super::request::json::describe_error(text, &error).chars().take(400).collect();
        ApiError::bad_request("", format!("the body is not valid: {cause}"))
    })
}
