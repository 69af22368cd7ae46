//! The routes through which a continuous backup reads the changes between two consistent snapshots. Keys are sent in
//! request bodies, because they may be too long for a URL. All these routes include the rows of the etcd layer.

use axum_core::{body::Body, response::Response};
use bytes::Bytes;
use http::StatusCode;
use matrixkv_base::types::KeyRange;
use matrixkv_client::{
    api::export::{
        BYTES_MAX, ChangesPage, ChangesRequest, EscapedRange, Revisions, RevisionsRequest, RowsRequest, ShardRevision,
    },
    row_format::{escape, unescape},
};
use matrixkv_node::gateway::Exporter;
use serde::de::DeserializeOwned;

use super::{bodies::read_json_with_keys, error::ApiError, export::export_page_response, parse, responses::json};

async fn read_request<T: DeserializeOwned>(gateway: &Exporter, body: Body) -> Result<T, ApiError> {
    let request = read_json_with_keys(gateway, body, "the body is not valid").await?;
    Ok(request)
}

fn parse_range(range: &EscapedRange) -> Result<KeyRange, ApiError> {
    range.unescaped().ok_or_else(|| {
        ApiError::bad_request("", "range: start must be before end, and both must be escaped as in export responses")
    })
}

fn escape_all(keys: &[Bytes]) -> Vec<String> {
    keys.iter().map(|key| escape(key)).collect()
}

/// Handles `POST /export/revisions`: returns each shard's revision and locked keys in a consistent snapshot.
pub(super) async fn export_shard_revisions(gateway: Exporter, body: Body) -> Result<Response, ApiError> {
    let RevisionsRequest { cut } = read_request(&gateway, body).await?;
    let found = gateway.snapshot_shard_revisions(parse::snapshot_id(&cut)?).await?;
    let stores = found.stores.iter().map(|(store, incarnation)| format!("{}.{}", store.0, incarnation.0)).collect();
    let shards = found.shard_views.iter().map(|entry| ShardRevision {
        start: escape(&entry.range.start),
        revision: entry.revision,
        locked: escape_all(&entry.locked_keys),
    });
    let times = found.ttl_clock_times.iter().map(|entry| (entry.shard.0, entry.shard_time_millis)).collect();
    let stamp = found.ttl_clock_times.iter().map(|entry| entry.ttl_base_unix_millis).max();
    let cluster_id = gateway.cluster().0;
    Ok(json(
        StatusCode::OK,
        &Revisions { cluster_id, stores, shards: shards.collect(), times, stamp, error: String::new() },
    ))
}

/// Handles `POST /export/changes`: returns a page of the keys and ranges that changed between a revision and a
/// consistent snapshot.
pub(super) async fn export_changed_keys(gateway: Exporter, body: Body) -> Result<Response, ApiError> {
    let ChangesRequest { cut, range, after } = read_request(&gateway, body).await?;
    let changed = gateway.changed_keys(parse::snapshot_id(&cut)?, parse_range(&range)?, after).await?;
    let ranges = changed.ranges.iter().map(EscapedRange::from).collect();
    let page =
        ChangesPage { keys: escape_all(&changed.keys), ranges, next: changed.next_page_revision, error: String::new() };
    Ok(json(StatusCode::OK, &page))
}

/// Handles `POST /export/rows`: returns the rows for a list of keys, or for a range, from a consistent snapshot.
pub(super) async fn export_snapshot_rows(gateway: Exporter, body: Body) -> Result<Response, ApiError> {
    let RowsRequest { cut, keys, range, bytes } = read_request(&gateway, body).await?;
    let cut = parse::snapshot_id(&cut)?;
    let bytes_max = bytes.unwrap_or(BYTES_MAX);
    if !(1..=BYTES_MAX).contains(&bytes_max) {
        return Err(ApiError::bad_request("", format!("bytes must be between 1 and {BYTES_MAX}")));
    }
    let page = match range {
        Some(range) if keys.is_empty() => gateway.export_range(cut, parse_range(&range)?, bytes_max).await?,
        None if !keys.is_empty() => {
            let keys: Option<Vec<Bytes>> = keys.iter().map(|key| unescape(key).map(Bytes::from)).collect();
            let keys = keys.filter(|keys| keys.is_sorted_by(|one, other| one < other));
            let keys = keys.ok_or_else(|| {
                ApiError::bad_request("", "keys must be in ascending order, and escaped as in export responses")
            })?;
            gateway.export_keys(cut, keys, bytes_max).await?
        }
        _ => return Err(ApiError::bad_request("", "the body needs either keys or range")),
    };
    export_page_response(&gateway, page, true).map_err(|full| ApiError::for_key("", full))
}
