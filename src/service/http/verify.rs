//! `POST /verify` lets all stores read their data, and `GET /verify` shows how far they are.

use axum::{body::Body, http::StatusCode, response::Response};

use super::{
    answers::{json, plain_error, refused},
    authorized::Authorized,
    parse::ApiError,
    ranges::read,
};
use crate::{
    api::verify::{Compared, ScrubState, Verified, VerifiedStore, Verify},
    client::Failure,
    coordinator::verify::Verifier,
    env::Env,
    front::Front,
    types::{ClusterVersion, ShardId},
    wire::{DiskReport, DiskRequest, Fate, StoreInfo},
};

pub(super) async fn progress<E: Env>(Authorized(front): Authorized<E>) -> Response {
    answer(&front, DiskRequest::Report).await
}

pub(super) async fn begin<E: Env>(Authorized(front): Authorized<E>, body: Body) -> Response {
    let (request, action) = match read(&front, body).await {
        Ok(Verify { delete_lost: false }) => (DiskRequest::Verify, "verify all data"),
        Ok(Verify { delete_lost: true }) => (DiskRequest::Discard, "delete the keys with lost values"),
        Err(error) => return plain_error(&error),
    };
    front.audit(&action);
    answer(&front, request).await
}

async fn answer<E: Env>(front: &Front<E>, request: DiskRequest) -> Response {
    if front.router.lacks(ClusterVersion::REPAIRS) {
        let why = "some nodes run a build without /verify, or hold the upgrade open";
        return plain_error(&ApiError::new(StatusCode::NOT_FOUND, "", why));
    }
    if !front.router.knows(ClusterVersion::REPAIRS) {
        return refused(&Failure::NotNow("this node has not heard of Prophet yet".into()));
    }
    let verifier = Verifier::new(front.router.clone());
    let mut stores: Vec<_> = verifier.reports(request).await.into_iter().map(of_store).collect();
    stores.sort_by_key(|store| store.store_id);
    let mut replicas = None;
    if stores.iter().all(|store| store.state != ScrubState::Reading) {
        let found = verifier.compare().await;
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
