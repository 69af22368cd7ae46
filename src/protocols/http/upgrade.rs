//! `GET /upgrade` shows the versions of all nodes. `POST /upgrade` finalizes a rolling upgrade that `hold-upgrade` has
//! kept reversible.

use axum_core::{body::Body, response::Response};
use http::StatusCode;
use matrixkv_base::wire::{StoreInfo, StoreState};
use matrixkv_client::api::upgrade::{Upgrade, UpgradeCommand, UpgradedNode};
use matrixkv_node::{
    error::{Cause, Error},
    gateway::{AdminGateway, ViewerGateway},
    router::ClusterStatus,
};

use super::{
    error::ApiError,
    ranges::read_json_object,
    responses::{error_response, json},
};

pub(super) async fn get_upgrade_status(gateway: ViewerGateway) -> Response {
    upgrade_response(upgrade_status(&gateway, &gateway.cluster_status().await))
}

pub(super) async fn finish(gateway: AdminGateway, body: Body) -> Response {
    let finished = async {
        let UpgradeCommand::Finish {} = read_json_object(&gateway, body).await?;
        let status = gateway.cluster_status().await;
        let mut upgrade = upgrade_status(&gateway, &status)?;
        // Check that all nodes run the newest build before requesting finalization. Otherwise the request would stay
        // pending, and upgrading the last node later would make the upgrade irreversible without anyone confirming it.
        require_newest_builds(&status.stores, upgrade.newest_version)?;
        if upgrade.cluster_version < upgrade.newest_version {
            gateway.finish_upgrade();
            upgrade.finishing = true;
        }
        Ok(upgrade)
    };
    upgrade_response(finished.await)
}

fn upgrade_response(upgrade: Result<Upgrade, ApiError>) -> Response {
    upgrade.map_or_else(|error| error_response(&error), |upgrade| json(StatusCode::OK, &upgrade))
}

/// Fails if any active store runs a build older than `newest`.
///
/// The error is retryable if Prophet's leader has had no heartbeat from that store yet, and the store is not down. A
/// new leader then has only the store's persisted record, which may predate the node's upgrade.
fn require_newest_builds(stores: &[StoreInfo], newest: u16) -> Result<(), ApiError> {
    let older =
        stores.iter().filter(|store| !store.state.is_lost_or_removed() && store.newest_supported_version().0 < newest);
    let (confirmed, unconfirmed): (Vec<_>, Vec<_>) =
        older.partition(|store| store.heartbeat_age_ms.is_some() || store.state == StoreState::Down);
    let names = |stores: &[&StoreInfo]| Vec::from_iter(stores.iter().map(|store| store.name.as_str())).join(", ");
    if !confirmed.is_empty() {
        let reason = format!("an older build runs on {}: upgrade or remove these nodes first", names(&confirmed));
        return Err(ApiError::bad_request("", reason));
    }
    if !unconfirmed.is_empty() {
        let reason =
            format!("Prophet's leader has not heard from {} yet, where an older build ran last", names(&unconfirmed));
        return Err(Error::new(Cause::Unavailable, reason).into());
    }
    Ok(())
}

/// Summarizes the cluster version and each node's build. Fails if Prophet is unreachable.
fn upgrade_status(gateway: &ViewerGateway, status: &ClusterStatus) -> Result<Upgrade, ApiError> {
    let Some(version) = gateway.cluster_version().filter(|_| status.is_fresh_from_prophet) else {
        return Err(Error::new(Cause::ProphetUnavailable, "Prophet does not answer; see `matrixkv ctl status`").into());
    };
    let node = |store: &StoreInfo| UpgradedNode {
        store_id: store.id.0,
        name: store.name.clone(),
        build: store.newest_supported_version().0,
        folder: store.data_dir_version.0,
        holds: store.supported_version_without_hold.is_some(),
    };
    let nodes: Vec<_> = status.stores.iter().filter(|store| !store.state.is_lost_or_removed()).map(node).collect();
    let newest_version =
        nodes.iter().map(|node| node.build).fold(gateway.status.upgrade_hold.newest_supported_version().0, u16::max);
    let requests_finish = |store: &StoreInfo| store.upgrade_target.is_some() && !store.state.is_lost_or_removed();
    let is_requested = gateway.status.upgrade_hold.is_finish_requested() || status.stores.iter().any(requests_finish);
    let finishing = is_requested && version.0 < newest_version;
    Ok(Upgrade { cluster_version: version.0, newest_version, finishing, nodes, error: String::new() })
}

#[cfg(test)]
mod tests {
    use matrixkv_base::types::ClusterVersion;

    use super::*;

    #[test]
    fn an_older_build_is_a_permanent_error_only_if_the_leader_has_confirmed_it() {
        let status = |build, heartbeat_age_ms, state| {
            let stores =
                [StoreInfo { supported_cluster_version: build, heartbeat_age_ms, state, ..StoreInfo::default() }];
            require_newest_builds(&stores, ClusterVersion::NEWEST_SUPPORTED.0)
                .map_err(|error| error_response(&error).status().as_u16())
        };
        assert_eq!(status(ClusterVersion::OLDEST_SUPPORTED, None, StoreState::Up), Err(503));
        assert_eq!(status(ClusterVersion::OLDEST_SUPPORTED, Some(5), StoreState::Up), Err(400));
        assert_eq!(status(ClusterVersion::OLDEST_SUPPORTED, None, StoreState::Down), Err(400));
        assert_eq!(status(ClusterVersion::OLDEST_SUPPORTED, None, StoreState::Removed), Ok(()));
        assert_eq!(status(ClusterVersion::NEWEST_SUPPORTED, None, StoreState::Up), Ok(()));
    }
}
