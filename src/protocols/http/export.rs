//! The export routes that backups use: a shard's rows as pages of text, and the cluster's users and settings.

use std::time::Duration;

use axum_core::{body::Body, response::Response};
use bytes::Bytes;
use http::{StatusCode, Uri};
use matrixkv_base::{
    types::{ClusterVersion, Incarnation, StoreId, User},
    wire::{ConsistentSnapshotId, ExportedPage, PinnedViewId},
};
use matrixkv_client::{
    api::{
        export::{BYTES_MAX, BackupCommand, ClusterTime, ExportedMetadata, ExportedUser, Metadata, Page},
        users,
    },
    row_format::unescape,
};
use matrixkv_node::{
    budget::PoolExhausted,
    gateway::{AdminGateway, Exporter, Gateway},
};

use super::{
    authorized::AuthorizedGateway,
    bodies::{read_body, read_json},
    error::ApiError,
    json_builder::{JsonBuilder, StringEncoding},
    parse,
    responses::{error_response, failure_response, json, ok_response},
};

fn exported_user(user: &User) -> ExportedUser {
    let users::User { name, role, read, write, keyspace, prefixes_apply, backup, .. } = super::users::to_api_user(user);
    let token_hash = user.token_hash.iter().map(|byte| format!("{byte:02x}")).collect();
    let (keyspace, limited_keyspace) = if prefixes_apply { (None, keyspace) } else { (keyspace, None) };
    ExportedUser { name, token_hash, role, read, write, keyspace, limited_keyspace, backup }
}

/// The parsed parameters of a request for an export page.
struct ExportParams {
    start_key: Bytes,
    view: Option<PinnedViewId>,
    snapshot: Option<ConsistentSnapshotId>,
    bytes_max: u32,
}

/// Handles `GET /export?from=&view=&cut=&bytes=`: returns one page of rows.
pub(super) async fn export(gateway: Exporter, uri: Uri) -> Response {
    export_page(&gateway, parse_export_params(&uri, Bytes::new(), &gateway)).await
}

/// Handles `POST /export?view=&cut=&bytes=`. Works like `GET /export`, except that the page's start key is in the body
/// instead of the `from` parameter, since it may be too long for a URL.
pub(super) async fn export_from_body(gateway: Exporter, uri: Uri, body: Body) -> Response {
    match read_body(&gateway, body).await {
        Ok(from) => export_page(&gateway, parse_export_params(&uri, from.bytes.clone(), &gateway)).await,
        Err(error) => error_response(&error),
    }
}

async fn export_page(gateway: &Exporter, params: Result<ExportParams, ApiError>) -> Response {
    let ExportParams { start_key, view, snapshot, bytes_max } = match params {
        Ok(params) => params,
        Err(error) => return error_response(&error),
    };
    let response = gateway.export_page(start_key, view, snapshot, bytes_max).await;
    let page = match response {
        Ok(page) => page,
        Err(failure) => return failure_response(&failure),
    };
    export_page_response(gateway, page, snapshot.is_some())
        .unwrap_or_else(|full| error_response(&ApiError::for_key("", full)))
}

/// Encodes an export page as a JSON response. A page normally has the id of the point-in-time view that the store keeps
/// open for the next page. Pages of a cluster-wide consistent snapshot omit it, since the snapshot's id already selects
/// that view.
pub(super) fn export_page_response(
    gateway: &Gateway,
    mut page: ExportedPage,
    is_from_snapshot: bool,
) -> Result<Response, PoolExhausted> {
    const JSON_PREFIX: &str = r#"{"rows":""#;
    let mut json = JsonBuilder::new(gateway);
    json.set_expected_len(page.rows.iter().map(|(key, value)| key.len() + value.len() + r"\t\n".len()).sum());
    json.push_raw(JSON_PREFIX);
    for (key, value) in std::mem::take(&mut page.rows) {
        json.push_escaped(StringEncoding::ExportRowFormat, &key)?;
        json.push_raw(r"\t");
        json.push_escaped(StringEncoding::ExportRowFormat, &value)?;
        json.push_raw(r"\n");
    }
    let mut rest = Page {
        ttls: page.ttl_millis_by_row_index.take().unwrap_or_default(),
        cluster_id: gateway.cluster().0,
        ..page.into()
    };
    if let Some(next) = rest.next.as_mut().filter(|_| is_from_snapshot) {
        next.view.clear();
    }
    json.push_remaining_fields(JSON_PREFIX, &rest);
    json.finish()
}

/// Handles `GET /export/metadata`: returns the cluster's users and settings.
pub(super) async fn export_metadata(gateway: Exporter) -> Result<Response, ApiError> {
    let stored = gateway.metadata().await?;
    let users = stored.users.iter().map(exported_user).collect();
    let settings =
        stored.settings.describe().into_iter().map(|setting| (setting.key.to_owned(), setting.value)).collect();
    let metadata = Metadata {
        cluster_id: gateway.cluster().0,
        fresh: stored.is_fresh_from_prophet,
        users,
        settings,
        generation: stored.key_version_generation,
    };
    // Convert the response to a JSON value with `json!` before serializing it, so that its fields appear in
    // alphabetical order.
    Ok(json(StatusCode::OK, &serde_json::json!(ExportedMetadata { metadata, error: String::new() })))
}

/// Handles `GET /time`: returns the latest Unix time that the clocks of a majority of the nodes have reached.
pub(super) async fn get_cluster_time(AuthorizedGateway(gateway): AuthorizedGateway) -> Result<Response, ApiError> {
    if gateway.is_cluster_version_below(ClusterVersion::RELEASE_0_2_0) {
        return Err(ApiError::needs_newer_cluster_version(
            "some nodes run a build without /time, or hold the upgrade open",
        ));
    }
    Ok(json(StatusCode::OK, &ClusterTime { unix_ms: gateway.majority_unix_millis().await?, error: String::new() }))
}

/// Handles `POST /backups`: records a completed backup or a restore point, or begins or ends a restore.
pub(super) async fn handle_backup_command(gateway: Exporter, body: Body) -> Result<Response, ApiError> {
    let command = read_json(&gateway, body, "the body is not a command").await?;
    match command {
        BackupCommand::Done {} => gateway.record_backup().await?,
        BackupCommand::Point { age_ms } => gateway.record_restore_point(Duration::from_millis(age_ms)).await?,
        BackupCommand::Restore { .. } if gateway.is_cluster_version_below(ClusterVersion::RELEASE_0_2_0) => {
            return Err(ApiError::needs_newer_cluster_version(
                "some nodes run a build without this command, or hold the upgrade open",
            ));
        }
        BackupCommand::Restore { generation } => gateway.raise_key_version_generation_above(generation).await?,
        BackupCommand::Open {} => AdminGateway::new(Gateway::clone(&gateway))?.open_to_clients().await?,
    }
    Ok(ok_response())
}

fn parse_export_params(uri: &Uri, mut start_key: Bytes, gateway: &Gateway) -> Result<ExportParams, ApiError> {
    let mut view = None;
    let mut bytes_max = BYTES_MAX;
    let mut parameters = parse::unique_query_parameters(uri)?;
    let snapshot = parameters.remove("cut").map(|cut| parse::snapshot_id(&cut)).transpose()?;
    for (name, value) in parameters {
        let invalid = |valid: &str| ApiError::bad_request("", format!("{name}={value}: expected {valid}"));
        match name.as_str() {
            "from" => {
                let key = unescape(&value).filter(|key| key.len() <= gateway.limits.key_bytes_max);
                let key = key.ok_or_else(|| invalid("a key, escaped as in export responses"))?;
                if start_key.is_empty() {
                    start_key = key.into();
                } else if !key.is_empty() && key != start_key {
                    return Err(ApiError::bad_request(
                        "",
                        "the from parameter and the request body specify different keys",
                    ));
                }
            }
            "view" if snapshot.is_some() && value.is_empty() => {}
            "view" if snapshot.is_some() => return Err(ApiError::bad_request("", "view and cut exclude each other")),
            "view" => {
                view = Some(parse_pinned_view_id(&value).ok_or_else(|| invalid("the view id from the previous page"))?)
            }
            "bytes" => {
                let bytes = value.parse().ok().filter(|bytes| (1..=BYTES_MAX).contains(bytes));
                bytes_max = bytes.ok_or_else(|| invalid(&format!("1 to {BYTES_MAX}")))?;
            }
            _ => {
                let reason = format!("unknown parameter {name:?}; /export takes from, view, cut and bytes");
                return Err(ApiError::bad_request("", reason));
            }
        }
    }
    if !start_key.is_empty() {
        parse::check_key_bytes("", &start_key, &gateway.limits)?;
    }
    Ok(ExportParams { start_key, view, snapshot, bytes_max })
}

/// Parses the query parameter `view`, the id of the point-in-time view that a store keeps open between the pages of an
/// export. It has the form `STORE.INCARNATION.NUMBER`, where the incarnation identifies one run of the node.
fn parse_pinned_view_id(text: &str) -> Option<PinnedViewId> {
    let numbers: Result<Vec<u64>, _> = text.split('.').map(str::parse).collect();
    let [store, incarnation, number] = numbers.ok()?[..] else { return None };
    Some(PinnedViewId { store: StoreId(store), incarnation: Incarnation(incarnation), number })
}
