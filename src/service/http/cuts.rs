//! `/cuts`: creates and releases consistent snapshots of all shards, so that all pages of a scan or export show the
//! same point in time.

use axum::{
    http::{StatusCode, Uri},
    response::Response,
};

use super::{
    answers::{json, plain_error, refused},
    authorized::Authorized,
    error::ApiError,
    parse,
};
use crate::{
    api::{Outcome, keys::Cut},
    env::Env,
    log,
    wire::CutId,
};

/// Handles `POST /cuts`: takes a consistent snapshot and returns its id.
pub(super) async fn begin<E: Env>(Authorized(front): Authorized<E>) -> Response {
    let _in_flight = match front.admit("scan") {
        Ok(in_flight) => in_flight,
        Err(full) => return plain_error(&ApiError::of("", full)),
    };
    match front.cut().await {
        Ok(cut) => {
            log::info!(user = front.caller().name(), from = front.client_address(), %cut, "a snapshot of all keys is taken");
            json(StatusCode::OK, &Cut { cut: cut.to_string(), error: String::new() })
        }
        Err(failure) => refused(&failure),
    }
}

/// Handles `DELETE /cuts?cut=`: releases a consistent snapshot. Also succeeds if the snapshot has already expired.
pub(super) async fn end<E: Env>(Authorized(front): Authorized<E>, uri: Uri) -> Response {
    match named_cut(&uri) {
        Ok(cut) => match front.end_cut(cut).await {
            Ok(()) => json(StatusCode::OK, &Outcome::default()),
            Err(failure) => refused(&failure),
        },
        Err(error) => plain_error(&error),
    }
}

fn named_cut(uri: &Uri) -> Result<CutId, ApiError> {
    let mut parameters = parse::parameters(uri)?;
    let cut = parameters.remove("cut");
    if let Some(other) = parameters.keys().next() {
        return Err(ApiError::bad("", format!("unknown parameter {other:?}; DELETE /cuts takes cut")));
    }
    parse::cut(&cut.ok_or_else(|| ApiError::bad("", "the parameter cut is missing: /cuts?cut=..."))?)
}
