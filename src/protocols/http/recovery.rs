//! `GET /recovery?lost=NAME&lost=NAME`: a dry run that shows what would happen to each shard if the listed stores were
//! declared permanently lost.

use axum_core::response::Response;
use http::{StatusCode, Uri};
use matrixkv_base::{types::KeyRange, wire::StoreInfo};
use matrixkv_client::{
    api::{
        cluster::Range,
        recovery::{NamedStore, Outlook, Recovery},
    },
    row_format::escape,
};
use matrixkv_node::{coordinator::recovery::RecoveryPreview, gateway::ViewerGateway};

use super::{
    error::ApiError,
    parse,
    responses::{error_response, failure_response, json},
};

fn preview_to_response(
    RecoveryPreview {
        survivors,
        unresponsive_stores,
        running_stores_declared_lost,
        lost_stores_with_quarantined_files: with_quarantined_files,
        range_outcomes,
        ranges_with_provisional_outcome: provisional_ranges,
        at_risk_locked_keys,
        prophet_keeps_quorum,
        user_count,
    }: RecoveryPreview,
) -> Recovery {
    let stores = |all: Vec<StoreInfo>| {
        all.into_iter().map(|store| NamedStore { store_id: store.id.0, name: store.name }).collect()
    };
    let shards = range_outcomes.into_iter().map(|(KeyRange { start, end }, id, fate)| Outlook {
        shard_id: id.map(|id| id.0),
        is_final: provisional_ranges.binary_search_by(|range| range.start.cmp(&start)).is_err(),
        range: Range::new(&start, &end),
        fate,
    });
    Recovery {
        left: stores(survivors),
        silent: stores(unresponsive_stores),
        running: stores(running_stores_declared_lost),
        files_aside: stores(with_quarantined_files),
        shards: shards.collect(),
        locked_keys: at_risk_locked_keys.keys.iter().map(|key| escape(key)).collect(),
        locked_keys_complete: at_risk_locked_keys.is_search_complete,
        prophet_keeps_majority: prophet_keeps_quorum,
        users: user_count,
        error: String::new(),
    }
}

pub(super) async fn preview(gateway: ViewerGateway, uri: Uri) -> Response {
    let lost = match parse_lost_nodes(&uri) {
        Ok(lost) => lost,
        Err(error) => return error_response(&error),
    };
    match gateway.preview_recovery(&lost).await {
        Ok(preview) => json(StatusCode::OK, &preview_to_response(preview)),
        Err(failure) => failure_response(&failure),
    }
}

/// Returns the node names in the repeated query parameter `lost`.
fn parse_lost_nodes(uri: &Uri) -> Result<Vec<String>, ApiError> {
    let value = |(name, value): (String, String)| match name.as_str() {
        "lost" => Ok(value),
        other => Err(ApiError::bad_request("", format!("unknown parameter {other:?}; /recovery takes lost"))),
    };
    parse::decode_query_parameters(uri)?.into_iter().map(value).collect()
}
