//! Authenticates the sender of an HTTP request, and checks that it has the role that the route requires.

use axum_core::response::{IntoResponse, Response};
use base64::{Engine as _, prelude::BASE64_STANDARD};
use http::{HeaderMap, Method, StatusCode, header, request::Parts};
use matrixkv_base::types::Role;
use matrixkv_client::{
    KEY_PATH,
    api::export::{ETCD_ROWS_HEADER, RESTORING_HEADER},
};
use matrixkv_node::{
    access::{Caller, Token},
    error::Error,
    gateway::Gateway,
};

use super::{
    error::ApiError,
    request::head::{self, is_read_only_method},
    responses::error_response,
};

/// A handler's argument that holds a gateway acting as the request's sender, once [`authorize`] has accepted it.
pub(super) struct AuthorizedGateway(pub Gateway);

/// Returns a gateway that acts as the sender of `request`. Fails if the sender lacks the required role, or if the
/// request has a header that its route cannot honour.
pub(super) fn authorize(request: &Parts, gateway: &Gateway) -> Result<Gateway, ApiError> {
    let path = request.uri.path();
    let Some(permission) = required_permission(&request.method, path) else { return Ok(gateway.clone()) };
    let token = extract_token(&request.headers);
    let gateway = match permission {
        RequiredPermission::Role(Role::Client) if is_restoring(&request.headers) => {
            let administrator = gateway.for_administration(token.as_ref());
            match administrator.caller() {
                // Such a user may restore its own keys, but only into an open cluster.
                Caller::User(user) if user.role != Role::Admin => gateway.for_token(token.as_ref()),
                _ => administrator,
            }
        }
        RequiredPermission::Role(Role::Client) => gateway.for_token(token.as_ref()),
        // A backup of a closed cluster would record it as empty or half restored.
        RequiredPermission::Backups if path != "/backups" => gateway.for_token(token.as_ref()),
        _ => gateway.for_administration(token.as_ref()),
    };
    match permission {
        RequiredPermission::Role(role) => gateway.caller().require_role(role)?,
        RequiredPermission::Backups => gateway.caller().require_backup_access()?,
    }
    head::validate_headers(request, &gateway.limits)?;
    if !matches!(path, "/export" | "/scan" | "/txn") {
        return Ok(gateway);
    }
    let (name, valid) = ETCD_ROWS_HEADER;
    match request.headers.get(name) {
        None => Ok(gateway),
        Some(value) if value == valid => Ok(gateway.with_etcd_access(path == "/export")?),
        Some(_) => Err(ApiError::bad_request("", format!("header {name} must be {valid}"))),
    }
}

/// Returns whether the request says that it belongs to a restore, and so may use the keys of a closed cluster.
fn is_restoring(headers: &HeaderMap) -> bool {
    let (name, valid) = RESTORING_HEADER;
    headers.get(name).is_some_and(|value| value == valid)
}

/// Rejects a user who may not write any key at all. Routes whose key is in the body call this before reading the body.
pub(super) fn require_any_write_access(caller: &Caller) -> Result<(), Error> {
    match caller {
        Caller::User(user) if caller.is_read_only() => {
            Err(Error::denied(format!("this key may not be written, by the user {:?}", user.name)))
        }
        _ => Ok(()),
    }
}

/// Builds the response to a request that [`authorize`] has rejected.
pub(super) fn unauthorized(error: &ApiError) -> Response {
    let hint = match error.status {
        // This header makes a browser prompt for the user name and token.
        StatusCode::UNAUTHORIZED => Some([(header::WWW_AUTHENTICATE, "Basic realm=\"matrixkv\"")]),
        StatusCode::UNSUPPORTED_MEDIA_TYPE => Some([(header::ACCEPT_ENCODING, "identity")]),
        _ => None,
    };
    (hint, error_response(error)).into_response()
}

/// The permission that a route requires.
enum RequiredPermission {
    Role(Role),
    Backups,
}

/// Returns the permission that a route requires, or `None` if it is open to everyone. Access to individual keys is
/// checked later.
fn required_permission(method: &Method, path: &str) -> Option<RequiredPermission> {
    let role = match path {
        // These routes need no token: load balancers have none, and any client must be able to check that it supports
        // the cluster version.
        "/health" | "/ready" | "/version" => return None,
        "/set" | "/get" | "/delete" | "/scan" | "/import" | "/txn" | "/cuts" => Role::Client,
        "/watch" | "/delete-range" | "/batch" | "/time" => Role::Client,
        path if path.starts_with(KEY_PATH) => Role::Client,
        "/export" | "/export/metadata" | "/backups" => return Some(RequiredPermission::Backups),
        "/export/revisions" | "/export/changes" | "/export/rows" => return Some(RequiredPermission::Backups),
        "/split" | "/presplit" | "/merge" | "/users" | "/top" => Role::Admin,
        _ if is_read_only_method(method) => Role::Viewer,
        _ => Role::Admin,
    };
    Some(RequiredPermission::Role(role))
}

/// Extracts the token from `Authorization: Bearer TOKEN`, or from `Basic` credentials whose password is the token.
fn extract_token(headers: &HeaderMap) -> Option<Token> {
    let (scheme, text) = headers.get(header::AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    if scheme.eq_ignore_ascii_case("bearer") {
        return Some(Token::new(text.trim().as_bytes(), None));
    }
    let pair = BASE64_STANDARD.decode(text.trim()).ok().filter(|_| scheme.eq_ignore_ascii_case("basic"))?;
    let (name, secret) = str::from_utf8(&pair).ok()?.split_once(':')?;
    Some(Token::new(secret.as_bytes(), Some(name.to_owned())))
}
