//! `GET /upgrade` shows the versions of all nodes, and `POST /upgrade` finishes an upgrade that is held open.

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
    wire::StoreInfo,
};

pub(super) async fn show<E: Env>(front: Viewer<E>) -> Response {
    answer(versions(&front).await)
}

pub(super) async fn finish<E: Env>(front: Admin<E>, body: Body) -> Response {
    let finished = async {
        let UpgradeCommand::Finish {} = read(&front, body).await?;
        let mut upgrade = versions(&front).await?;
        // The end of the holds would make the upgrade final at the restart of that node, without anyone asking.
        let older = upgrade.nodes.iter().filter(|node| node.build < upgrade.newest_version);
        let older: Vec<_> = older.map(|node| node.name.as_str()).collect();
        if !older.is_empty() {
            let why = format!("an older build runs on {}: upgrade or remove these nodes first", older.join(", "));
            return Err(ApiError::bad("", why));
        }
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

async fn versions<E: Env>(front: &Viewer<E>) -> Result<Upgrade, ApiError> {
    let status = front.cluster_status().await;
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
