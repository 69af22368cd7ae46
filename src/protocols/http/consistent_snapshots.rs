//! `/cuts`: creates and releases consistent snapshots of all shards, so that all pages of a scan or export show the
//! same point in time.

use axum_core::response::Response;
use http::{StatusCode, Uri};
use matrixkv_base::{log, wire::ConsistentSnapshotId};
use matrixkv_client::api::{Outcome, keys::Cut};

use super::{
    authorized::AuthorizedGateway,
    error::ApiError,
    parse,
    responses::{error_response, failure_response, json},
};

/// Handles `POST /cuts`: takes a consistent snapshot and returns its id.
pub(super) async fn create(AuthorizedGateway(gateway): AuthorizedGateway) -> Response {
    let _in_flight = match gateway.admit("scan") {
        Ok(in_flight) => in_flight,
        Err(full) => return error_response(&ApiError::for_key("", full)),
    };
    match gateway.take_consistent_snapshot().await {
        Ok(snapshot) => {
            log::info!(
                user = gateway.caller().name(),
                from = gateway.client_address(),
                cut = %snapshot,
                "created a consistent snapshot"
            );
            json(StatusCode::OK, &Cut { cut: snapshot.to_string(), error: String::new() })
        }
        Err(failure) => failure_response(&failure),
    }
}

/// Handles `DELETE /cuts?cut=`: releases a consistent snapshot. Also succeeds if the snapshot has already expired.
pub(super) async fn release(AuthorizedGateway(gateway): AuthorizedGateway, uri: Uri) -> Response {
    match parse_snapshot_id(&uri) {
        Ok(snapshot) => match gateway.release_consistent_snapshot(snapshot).await {
            Ok(()) => json(StatusCode::OK, &Outcome::default()),
            Err(failure) => failure_response(&failure),
        },
        Err(error) => error_response(&error),
    }
}

fn parse_snapshot_id(uri: &Uri) -> Result<ConsistentSnapshotId, ApiError> {
    let mut parameters = parse::unique_query_parameters(uri)?;
    let snapshot = parameters.remove("cut");
    if let Some(other) = parameters.keys().next() {
        return Err(ApiError::bad_request("", format!("unknown parameter {other:?}; DELETE /cuts takes cut")));
    }
    parse::snapshot_id(
        &snapshot.ok_or_else(|| ApiError::bad_request("", "the parameter cut is missing: /cuts?cut=..."))?,
    )
}
