//! The routes through which `ctl restore` reads and writes the keys of an etcd keyspace. Every node serves them, also
//! one without an etcd port.

use axum_core::{body::Body, response::Response};
use http::StatusCode;
use matrixkv_base::types::ClusterVersion;
use matrixkv_client::api::keyspaces::{ITEMS_MAX, KeyspaceRead, KeyspaceWrite};
use matrixkv_node::gateway::AdminGateway;

use super::{
    bodies::{charge_response, read_json_limited},
    error::ApiError,
    responses::json,
};

/// The maximum size of a request body. The largest write of an etcd client, 1.5 MB, fits in base64.
const BODY_BYTES_MAX: usize = 3 << 20;

fn validate(keyspace: &str, items: usize, field: &str) -> Result<(), ApiError> {
    if keyspace.is_empty() || keyspace.contains('\0') {
        return Err(ApiError::bad_request("", "keyspace must be a name that `GET /keyspaces` could show"));
    }
    if items > ITEMS_MAX {
        return Err(ApiError::bad_request("", format!("{field} may have at most {ITEMS_MAX} items")));
    }
    Ok(())
}

/// Handles `POST /keyspaces/read`: returns the first page of a range.
pub(super) async fn read(gateway: AdminGateway, body: Body) -> Result<Response, ApiError> {
    let request: KeyspaceRead = read_json_limited(&gateway, body, BODY_BYTES_MAX, "the body is not valid").await?;
    validate(&request.keyspace, request.leases.len(), "leases")?;
    if !request.end.0.is_empty() && request.end.0 <= request.start.0 {
        return Err(ApiError::bad_request("", "start must be before end"));
    }
    let page = json(StatusCode::OK, &gateway.read_keyspace(request).await?);
    charge_response(&gateway.resource_pools, page).await.map_err(|full| ApiError::for_key("", full))
}

/// Handles `POST /keyspaces/write`: puts and deletes the keys that no client has written since a revision.
pub(super) async fn write(gateway: AdminGateway, body: Body) -> Result<Response, ApiError> {
    let request: KeyspaceWrite = read_json_limited(&gateway, body, BODY_BYTES_MAX, "the body is not valid").await?;
    if gateway.is_cluster_version_below(ClusterVersion::RELEASE_0_2_0) {
        return Err(ApiError::needs_newer_cluster_version(
            "some nodes run a build without /keyspaces/write, or hold the upgrade open",
        ));
    }
    validate(&request.keyspace, request.changes.len(), "changes")?;
    Ok(json(StatusCode::OK, &gateway.write_keyspace(request).await?))
}
