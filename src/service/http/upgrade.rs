//! `GET /upgrade` shows the versions of all nodes. `POST /upgrade` finalizes an upgrade that is on hold.

use axum::{body::Body, http::StatusCode, response::Response};

use super::{
    answers::{json, plain_error},
    error::ApiError,
    ranges::read,
};
use crate::{
    api::upgrade::{Upgrade, UpgradeCommand, UpgradedNode},
    env::Env,
    error::{Cause, Error},
    front::{Admin, Viewer},
    router::ClusterStatus,
    wire::{StoreInfo, StoreState},
};

pub(super) async fn show<E: Env>(front: Viewer<E>) -> Response {
    answer(versions(&front, &front.cluster_status().await))
}

pub(super) async fn finish<E: Env>(front: Admin<E>, body: Body) -> Response {
    let finished = async {
        let UpgradeCommand::Finish {} = read(&front, body).await?;
        let status = front.cluster_status().await;
        let mut upgrade = versions(&front, &status)?;
        // Check before releasing the holds. If a node still ran an older build, upgrading it later would finalize the
        // upgrade without anyone confirming it.
        demand_newest_builds(&status.stores, upgrade.newest_version)?;
        if upgrade.cluster_version < upgrade.newest_version {
            front.finish_upgrade();
            upgrade.finishing = true;
        }
        Ok(upgrade)
    };
    answer(finished.await)
}

fn answer(upgrade: Result<Upgrade, ApiError>) -> Response {
    upgrade.map_or_else(|error| plain_error(&error), |upgrade| json(StatusCode::OK, &upgrade))
}

/// Fails if any active store runs a build older than `newest`.
///
/// The error is retryable if Prophet's leader has had no heartbeat from that store yet, and the store is not down. A
/// new leader then has only the store's persisted record, which may predate the node's upgrade.
fn demand_newest_builds(stores: &[StoreInfo], newest: u16) -> Result<(), ApiError> {
    let older = stores.iter().filter(|store| !store.state.is_gone() && store.true_build().0 < newest);
    let (certain, unheard): (Vec<_>, Vec<_>) =
        older.partition(|store| store.heard_ms_ago.is_some() || store.state == StoreState::Down);
    let names = |stores: &[&StoreInfo]| Vec::from_iter(stores.iter().map(|store| store.name.as_str())).join(", ");
    if !certain.is_empty() {
        let why = format!("an older build runs on {}: upgrade or remove these nodes first", names(&certain));
        return Err(ApiError::bad("", why));
    }
    if !unheard.is_empty() {
        let why = format!("Prophet's leader has not heard from {} yet, where an older build ran last", names(&unheard));
        return Err(Error::new(Cause::Unavailable, why).into());
    }
    Ok(())
}

/// Summarizes the cluster version and each node's build. Fails if Prophet is unreachable.
fn versions<E: Env>(front: &Viewer<E>, status: &ClusterStatus) -> Result<Upgrade, ApiError> {
    let Some(version) = front.cluster_version().filter(|_| status.fresh) else {
        return Err(Error::new(Cause::NoProphet, "Prophet does not answer; see `matrixkv ctl status`").into());
    };
    let node = |store: &StoreInfo| UpgradedNode {
        store_id: store.id.0,
        name: store.name.clone(),
        build: store.true_build().0,
        folder: store.folder.0,
        holds: store.held_build.is_some(),
    };
    let nodes: Vec<_> = status.stores.iter().filter(|store| !store.state.is_gone()).map(node).collect();
    let newest_version = nodes.iter().map(|node| node.build).fold(front.status.upgrade.build().0, u16::max);
    let asks = |store: &StoreInfo| store.finishes_upgrade.is_some() && !store.state.is_gone();
    let is_asked = front.status.upgrade.is_finishing() || status.stores.iter().any(asks);
    let finishing = is_asked && version.0 < newest_version;
    Ok(Upgrade { cluster_version: version.0, newest_version, finishing, nodes, error: String::new() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::ClusterVersion;

    #[test]
    fn an_older_build_is_refused_for_good_only_if_this_leader_knows_of_it() {
        let status = |build, heard_ms_ago, state| {
            let stores = [StoreInfo { build, heard_ms_ago, state, ..StoreInfo::default() }];
            demand_newest_builds(&stores, ClusterVersion::BUILD.0)
                .map_err(|error| plain_error(&error).status().as_u16())
        };
        assert_eq!(status(ClusterVersion::OLDEST, None, StoreState::Up), Err(503));
        assert_eq!(status(ClusterVersion::OLDEST, Some(5), StoreState::Up), Err(400));
        assert_eq!(status(ClusterVersion::OLDEST, None, StoreState::Down), Err(400));
        assert_eq!(status(ClusterVersion::OLDEST, None, StoreState::Removed), Ok(()));
        assert_eq!(status(ClusterVersion::BUILD, None, StoreState::Up), Ok(()));
    }
}
