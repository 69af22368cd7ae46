//! `/restored`: shows this node's state in a restore from volume snapshots. Also lets an administrator continue a
//! waiting restore without missing stores, or despite data loss.

use axum_core::{body::Body, response::Response};
use http::StatusCode;
use matrixkv_base::wire::{RestoreLoss, StoreInfo, StoreState};
use matrixkv_client::api::{
    cluster::Range,
    recovery::NamedStore,
    restored::{ConfirmRestore, LostKeys, RestoreState, Restored},
};
use matrixkv_core::restore::NodeRestoreState;
use matrixkv_node::gateway::{AdminGateway, ViewerGateway};

use super::{bodies::read_json, error::ApiError, responses::json};

const NOTHING_RESTORED_MESSAGE: &str = "this start has restored nothing, since the data folder was past its last restore already. \
                                If you have put snapshots back, stop all nodes, put them back again, and give `restored` a \
                                new name. After a mere restart, use `matrixkv ctl settled`";

pub(super) async fn get_restore_status(gateway: ViewerGateway) -> Response {
    json(StatusCode::OK, &describe_restore_state(&gateway.restore_state()))
}

pub(super) async fn confirm(gateway: AdminGateway, body: Body) -> Result<Response, ApiError> {
    let ConfirmRestore { name, without, accept_loss } = read_json(&gateway, body, "invalid request body").await?;
    gateway.confirm_restore(&name, &without, accept_loss)?;
    Ok(json(StatusCode::OK, &describe_restore_state(&gateway.restore_state())))
}

fn describe_restore_state(restore: &NodeRestoreState) -> Restored {
    let named = |store: &StoreInfo| NamedStore { store_id: store.id.0, name: store.name.clone() };
    let keys = |loss: &RestoreLoss| LostKeys {
        range: Range::new(&loss.range.start, &loss.range.end),
        is_empty: loss.is_entirely_lost,
    };
    match (&restore.plan_waiter, &restore.persisted_record.plan) {
        (Some(wait), _) => Restored {
            name: wait.restore_name().into(),
            state: RestoreState::Waiting,
            missing: wait.missing_stores().iter().map(named).collect(),
            given_up: wait.stores_declared_lost().iter().map(named).collect(),
            losses: wait.possible_data_losses().iter().map(keys).collect(),
            why: wait.wait_reason(),
        },
        (None, Some(plan)) => Restored {
            name: plan.restore_name.clone(),
            state: RestoreState::Decided,
            given_up: plan
                .restored_cluster_state
                .stores
                .iter()
                .filter(|store| store.state == StoreState::Lost)
                .map(named)
                .collect(),
            losses: plan.losses.iter().map(keys).collect(),
            missing: Vec::new(),
            why: if restore.was_restored_before_startup { NOTHING_RESTORED_MESSAGE.into() } else { String::new() },
        },
        (None, None) => Restored::default(),
    }
}
