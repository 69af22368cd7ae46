//! `/restored`: shows this node's state in a restore from volume snapshots, and accepts the administrator's decisions
//! that the restore is waiting for.

use axum::{body::Body, http::StatusCode, response::Response};

use super::{answers::json, bodies::read_json, error::ApiError};
use crate::{
    api::{
        cluster::Range,
        recovery::NamedStore,
        restored::{ConfirmRestore, LostKeys, RestoreState, Restored},
    },
    env::Env,
    front::{Admin, Viewer},
    restore::Restore,
    wire::{RestoreLoss, StoreInfo, StoreState},
};

const NOTHING_RESTORED: &str = "this start has restored nothing, since the data folder was past its last restore already. \
                                If you have put snapshots back, stop all nodes, put them back again, and give `restored` a \
                                new name. After a mere restart, use `matrixkv ctl settled`";

pub(super) async fn show<E: Env>(front: Viewer<E>) -> Response {
    json(StatusCode::OK, &describe(&front.restore()))
}

pub(super) async fn confirm<E: Env>(front: Admin<E>, body: Body) -> Result<Response, ApiError> {
    let ConfirmRestore { name, without, accept_loss } = read_json(&front, body, "the body names no restore").await?;
    front.confirm_restore(&name, &without, accept_loss)?;
    Ok(json(StatusCode::OK, &describe(&front.restore())))
}

fn describe(restore: &Restore) -> Restored {
    let named = |store: &StoreInfo| NamedStore { store_id: store.id.0, name: store.name.clone() };
    let keys = |loss: &RestoreLoss| LostKeys {
        range: Range::new(&loss.range.start, &loss.range.end),
        is_empty: loss.is_empty,
    };
    match (&restore.wait, &restore.record.plan) {
        (Some(wait), _) => Restored {
            name: wait.name().into(),
            state: RestoreState::Waiting,
            missing: wait.missing().iter().map(named).collect(),
            given_up: wait.given_up().iter().map(named).collect(),
            losses: wait.losses().iter().map(keys).collect(),
            why: wait.why(),
        },
        (None, Some(plan)) => Restored {
            name: plan.name.clone(),
            state: RestoreState::Decided,
            given_up: plan.knowledge.stores.iter().filter(|store| store.state == StoreState::Lost).map(named).collect(),
            losses: plan.losses.iter().map(keys).collect(),
            missing: Vec::new(),
            why: if restore.was_over_at_start { NOTHING_RESTORED.into() } else { String::new() },
        },
        (None, None) => Restored::default(),
    }
}
