//! `POST /verify` makes all stores scrub their data for corruption, and `GET /verify` shows their progress.

use axum::{body::Body, http::StatusCode, response::Response};

use super::{answers::json, error::ApiError, ranges::read};
use crate::{
    api::verify::{Compared, ScrubState, Verified, VerifiedStore, Verify},
    env::Env,
    error::{Cause, Error},
    front::{Admin, Front, Viewer},
    types::ShardId,
    wire::{DiskReport, Fate, StoreInfo},
};

pub(super) async fn progress<E: Env>(front: Viewer<E>) -> Result<Response, ApiError> {
    demand_registered(&front)?;
    Ok(answer(&front, front.disk_reports().await).await)
}

pub(super) async fn begin<E: Env>(front: Admin<E>, body: Body) -> Result<Response, ApiError> {
    let Verify { delete_lost } = read(&front, body).await?;
    demand_registered(&front)?;
    Ok(answer(&front, front.verify(delete_lost).await).await)
}

fn demand_registered<E: Env>(front: &Front<E>) -> Result<(), ApiError> {
    if front.cluster_version().is_none() {
        return Err(Error::new(Cause::Starting, "this node has not heard of Prophet yet").into());
    }
    Ok(())
}

/// Builds the progress response. Once no store is still reading, it also compares the replicas of each shard.
async fn answer<E: Env>(front: &Viewer<E>, reports: Vec<(StoreInfo, Option<DiskReport>)>) -> Response {
    let mut stores: Vec<_> = reports.into_iter().map(of_store).collect();
    stores.sort_by_key(|store| store.store_id);
    let mut replicas = None;
    if stores.iter().all(|store| store.state != ScrubState::Reading) {
        let found = front.compare_replicas().await;
        let [different, undecided] = [found.different, found.undecided].map(numbers);
        replicas = Some(Compared { equal: found.equal.len(), different, undecided });
    }
    json(StatusCode::OK, &Verified { stores, replicas, error: String::new() })
}

fn numbers(shards: impl IntoIterator<Item = ShardId>) -> Vec<u64> {
    shards.into_iter().map(|shard| shard.0).collect()
}

fn of_store((info, report): (StoreInfo, Option<DiskReport>)) -> VerifiedStore {
    let state = match report.as_ref().map(|report| (&report.verification, &report.damaged_file)) {
        None => ScrubState::Silent,
        Some((None, _) | (_, Some(_))) => ScrubState::Idle,
        Some((Some(progress), None)) if progress.is_done => ScrubState::Done,
        Some(_) => ScrubState::Reading,
    };
    let DiskReport { damaged, keys, repaired, damaged_file, verification, .. } = report.unwrap_or_default();
    let progress = verification.unwrap_or_default();
    let lost = keys.into_iter().filter(|(_, fate)| *fate >= Fate::Lost);
    VerifiedStore {
        store_id: info.id.0,
        name: info.name,
        state,
        bytes_read: progress.bytes_read,
        bytes_total: progress.bytes_total,
        repaired,
        damaged,
        lost_keys: lost.map(|(key, _)| key.escape_ascii().to_string()).collect(),
        damaged_file,
        miscounted: numbers(progress.miscounted),
    }
}
