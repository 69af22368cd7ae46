//! `POST /verify` makes all stores scrub their data for corruption, and `GET /verify` shows their progress.

use axum_core::{body::Body, response::Response};
use http::StatusCode;
use matrixkv_base::{
    types::ShardId,
    wire::{DiskReport, RepairState, StoreInfo},
};
use matrixkv_client::api::verify::{Compared, ScrubState, Verified, VerifiedStore, Verify};
use matrixkv_node::{
    error::{Cause, Error},
    gateway::{AdminGateway, Gateway, ViewerGateway},
};

use super::{error::ApiError, ranges::read_json_object, responses::json};

pub(super) async fn get_verification_progress(gateway: ViewerGateway) -> Result<Response, ApiError> {
    require_node_registered(&gateway)?;
    Ok(progress_response(&gateway, gateway.disk_reports().await).await)
}

pub(super) async fn start_verification(gateway: AdminGateway, body: Body) -> Result<Response, ApiError> {
    let Verify { delete_lost } = read_json_object(&gateway, body).await?;
    require_node_registered(&gateway)?;
    Ok(progress_response(&gateway, gateway.scrub_or_discard_lost_values(delete_lost).await).await)
}

fn require_node_registered(gateway: &Gateway) -> Result<(), ApiError> {
    if gateway.cluster_version().is_none() {
        return Err(Error::new(Cause::Starting, "this node has not registered with Prophet yet").into());
    }
    Ok(())
}

/// Builds the progress response. Once no store is still reading, it also compares the replicas of each shard.
async fn progress_response(gateway: &ViewerGateway, reports: Vec<(StoreInfo, Option<DiskReport>)>) -> Response {
    let mut stores: Vec<_> = reports.into_iter().map(store_verification_progress).collect();
    stores.sort_by_key(|store| store.store_id);
    let mut replicas = None;
    if stores.iter().all(|store| store.state != ScrubState::Reading) {
        let found = gateway.compare_replicas().await;
        let [different, undecided] = [found.diverged_shards, found.inconclusive_shards].map(shard_ids);
        replicas = Some(Compared { equal: found.consistent_shards.len(), different, undecided });
    }
    json(StatusCode::OK, &Verified { stores, replicas, error: String::new() })
}

fn shard_ids(shards: impl IntoIterator<Item = ShardId>) -> Vec<u64> {
    shards.into_iter().map(|shard| shard.0).collect()
}

fn store_verification_progress((info, report): (StoreInfo, Option<DiskReport>)) -> VerifiedStore {
    let state = match report.as_ref().map(|report| (&report.verification, &report.corrupt_file)) {
        None => ScrubState::Silent,
        Some((None, _) | (_, Some(_))) => ScrubState::Idle,
        Some((Some(progress), None)) if progress.is_done => ScrubState::Done,
        Some(_) => ScrubState::Reading,
    };
    let DiskReport {
        corrupt_value_count: corrupt_values,
        corrupt_keys: keys,
        repaired_value_count: repaired,
        corrupt_file,
        verification,
        ..
    } = report.unwrap_or_default();
    let progress = verification.unwrap_or_default();
    let lost = keys.into_iter().filter(|(_, fate)| *fate >= RepairState::Lost);
    VerifiedStore {
        store_id: info.id.0,
        name: info.name,
        state,
        bytes_read: progress.bytes_read,
        bytes_total: progress.bytes_total,
        repaired,
        damaged: corrupt_values,
        lost_keys: lost.map(|(key, _)| key.escape_ascii().to_string()).collect(),
        damaged_file: corrupt_file,
        miscounted: shard_ids(progress.mismatched_shards),
    }
}
