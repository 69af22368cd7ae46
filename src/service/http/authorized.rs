//! Authenticates the sender of an HTTP request, and checks that it has the role that the route requires.

use axum::{
    extract::FromRequestParts,
    http::{HeaderMap, Method, StatusCode, header, request::Parts},
    response::{IntoResponse, Response},
};
use base64::{Engine as _, prelude::BASE64_STANDARD};

use super::{
    answers::plain_error,
    error::ApiError,
    request::head::{self, is_read},
};
use crate::{
    access::{Caller, Token},
    api::export::ETCD_ROWS,
    client::KEY_PATH,
    env::Env,
    error::Error,
    front::{Admin, Exporter, Front, Viewer},
    types::Role,
};

/// An axum extractor that authorizes the request and yields a gateway acting as its sender. Handlers have no other way
/// to get a gateway, so they cannot forget the check.
pub(super) struct Authorized<E: Env>(pub Front<E>);

impl<E: Env> FromRequestParts<Front<E>> for Authorized<E> {
    type Rejection = Response;

    async fn from_request_parts(request: &mut Parts, front: &Front<E>) -> Result<Self, Response> {
        let front = request.extensions.get().unwrap_or(front);
        authorize(request, front).map(Authorized).map_err(|error| unauthorized(&error))
    }
}

impl<E: Env> FromRequestParts<Front<E>> for Viewer<E> {
    type Rejection = Response;

    async fn from_request_parts(request: &mut Parts, front: &Front<E>) -> Result<Self, Response> {
        let Authorized(front) = Authorized::from_request_parts(request, front).await?;
        Viewer::new(front).map_err(|failure| unauthorized(&failure.into()))
    }
}

impl<E: Env> FromRequestParts<Front<E>> for Exporter<E> {
    type Rejection = Response;

    async fn from_request_parts(request: &mut Parts, front: &Front<E>) -> Result<Self, Response> {
        let Authorized(front) = Authorized::from_request_parts(request, front).await?;
        Exporter::new(front).map_err(|failure| unauthorized(&failure.into()))
    }
}

impl<E: Env> FromRequestParts<Front<E>> for Admin<E> {
    type Rejection = Response;

    async fn from_request_parts(request: &mut Parts, front: &Front<E>) -> Result<Self, Response> {
        let Authorized(front) = Authorized::from_request_parts(request, front).await?;
        Admin::new(front).map_err(|failure| unauthorized(&failure.into()))
    }
}

/// Returns a gateway that acts as the sender of `request`. Fails if the sender lacks the required role, or if the
/// request has a header that its route cannot honour.
pub(super) fn authorize<E: Env>(request: &Parts, front: &Front<E>) -> Result<Front<E>, ApiError> {
    let path = request.uri.path();
    let Some(need) = need(&request.method, path) else { return Ok(front.clone()) };
    let front = front.for_token(token(&request.headers).as_ref());
    match need {
        Need::Role(role) => front.caller().demand(role)?,
        Need::Backups => front.caller().demand_backups()?,
    }
    head::check(request, &front.limits)?;
    if !matches!(path, "/export" | "/scan" | "/txn") {
        return Ok(front);
    }
    let (name, valid) = ETCD_ROWS;
    match request.headers.get(name) {
        None => Ok(front),
        Some(value) if value == valid => Ok(front.for_etcd_rows(path == "/export")?),
        Some(_) => Err(ApiError::bad("", format!("{name}: {valid} is valid"))),
    }
}

/// Rejects a user without write access to any key. Routes whose key is in the body call this to reject such a user
/// before reading the body.
pub(super) fn demand_writer(caller: &Caller) -> Result<(), Error> {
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
    (hint, plain_error(error)).into_response()
}

/// The permission that a route requires.
enum Need {
    Role(Role),
    Backups,
}

/// Returns the permission that a route requires, or `None` if it is open to everyone. Access to individual keys is
/// checked later.
fn need(method: &Method, path: &str) -> Option<Need> {
    let role = match path {
        // Load balancers have no token, and any client must be able to check that it supports the cluster version.
        "/health" | "/ready" | "/version" => return None,
        "/set" | "/get" | "/delete" | "/scan" | "/import" | "/txn" | "/cuts" => Role::Client,
        "/watch" | "/delete-range" | "/batch" | "/time" => Role::Client,
        path if path.starts_with(KEY_PATH) => Role::Client,
        "/export" | "/export/metadata" | "/backups" => return Some(Need::Backups),
        "/export/revisions" | "/export/changes" | "/export/rows" => return Some(Need::Backups),
        "/split" | "/presplit" | "/merge" | "/users" | "/top" => Role::Admin,
        _ if is_read(method) => Role::Viewer,
        _ => Role::Admin,
    };
    Some(Need::Role(role))
}

/// Extracts the token from `Authorization: Bearer TOKEN`, or from `Basic` credentials whose password is the token.
fn token(headers: &HeaderMap) -> Option<Token> {
    let (scheme, text) = headers.get(header::AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    if scheme.eq_ignore_ascii_case("bearer") {
        return Some(Token::new(text.trim().as_bytes(), None));
    }
    let pair = BASE64_STANDARD.decode(text.trim()).ok().filter(|_| scheme.eq_ignore_ascii_case("basic"))?;
    let (name, secret) = str::from_utf8(&pair).ok()?.split_once(':')?;
    Some(Token::new(secret.as_bytes(), Some(name.to_owned())))
}
