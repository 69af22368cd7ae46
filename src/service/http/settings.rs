//! `/config`: reads and changes the cluster-wide settings, which Prophet's raft group stores.

use axum::{body::Body, http::StatusCode, response::Response};

use super::{
    answers::{done, json},
    bodies::read_json,
    error::ApiError,
};
use crate::{
    api::settings::{Change, Setting, Settings},
    config::{Config, SettingInfo},
    env::Env,
    front::{Admin, Viewer},
    probe::probe_each,
};

/// Handles `GET /config`: lists all cluster settings with their current values.
pub(super) async fn show<E: Env>(front: Viewer<E>) -> Result<Response, ApiError> {
    let settings = front.settings().await?.describe().into_iter().map(setting).collect();
    Ok(json(StatusCode::OK, &Settings { settings, error: String::new() }))
}

fn setting(SettingInfo { key, value, valid, meaning }: SettingInfo) -> Setting {
    Setting { key: key.into(), value, valid, meaning: meaning.into() }
}

/// Handles `POST /config {"key": ..., "value": ...}`: changes one setting. A 200 means that the cluster has stored the
/// new value.
pub(super) async fn set<E: Env>(front: Admin<E>, body: Body) -> Result<Response, ApiError> {
    let Change { key, value } = read_json(&front, body, "the body is not a key with its value").await?;
    front.set(key.clone(), value).await?;
    probe_each!(true, "POST /config sets", key.rsplit('.').next().unwrap_or_default(), names());
    Ok(done())
}

/// Returns the names of all cluster settings, without their section prefixes.
fn names() -> Vec<&'static str> {
    Config::default().cluster.describe().iter().map(|setting| setting.key).collect()
}
