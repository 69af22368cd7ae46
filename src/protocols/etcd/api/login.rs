//! Issues and checks the auth tokens of `Authenticate`. An auth token encodes the user's name and MatrixKV token, so
//! any node can verify it without keeping state, and it is valid exactly as long as the user's token.

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use bytes::Bytes;
use http::HeaderMap;

use super::{
    layer::EtcdLayer,
    peer::{Caller, ConnectedClient},
};
use crate::format::{
    Status,
    grpc::{decode, frame},
    proto::{AuthenticateRequest, AuthenticateResponse},
};

pub(crate) async fn authenticate(
    layer: &EtcdLayer,
    peer: &dyn ConnectedClient,
    request: Bytes,
) -> Result<Bytes, Status> {
    let AuthenticateRequest { name, password } = decode(request)?;
    match peer.sign_in(Some((&name, password.as_bytes()))).await {
        Ok(caller) if caller.user().is_empty() => Err(Status::AUTH_NOT_ENABLED),
        Ok(_) => {
            let token = [name, password].map(|part| URL_SAFE_NO_PAD.encode(part)).join(".");
            Ok(frame(&AuthenticateResponse { header: layer.shared_resources.header(0), token }))
        }
        Err(status) if status == Status::INVALID_TOKEN => Err(Status::AUTH_FAILED),
        Err(status) => Err(status),
    }
}

/// Authenticates a request by the auth token in its `headers`, if it has one.
pub(crate) async fn authenticate_request(
    peer: &dyn ConnectedClient,
    headers: &HeaderMap,
) -> Result<Box<dyn Caller>, Status> {
    let Some(token) = ["token", "grpc-metadata-token", "authorization"].into_iter().find_map(|name| headers.get(name))
    else {
        return peer.sign_in(None).await;
    };
    let parse = || {
        let token = token.to_str().ok()?;
        let (name, secret) = token.strip_prefix("Bearer ").unwrap_or(token).split_once('.')?;
        Some((String::from_utf8(URL_SAFE_NO_PAD.decode(name).ok()?).ok()?, URL_SAFE_NO_PAD.decode(secret).ok()?))
    };
    // Treat a token from another server as empty credentials. That makes the client log in again, unless the cluster
    // has no users.
    let (name, secret) = parse().unwrap_or_default();
    let caller = peer.sign_in(Some((&name, &secret))).await?;
    // A cluster without users accepts any token. Reject a token that names a user anyway: after the last user was
    // removed, its client must not silently continue in the default keyspace.
    if caller.user().is_empty() && !name.is_empty() { Err(Status::INVALID_TOKEN) } else { Ok(caller) }
}
