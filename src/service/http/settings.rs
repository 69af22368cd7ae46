//! `/config`: the settings of the cluster, which Prophet's group holds.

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

/// `GET /config`.
pub(super) async fn show<E: Env>(front: Viewer<E>) -> Result<Response, ApiError> {
    let settings = front.settings().await?.describe().into_iter().map(setting).collect();
    Ok(json(StatusCode::OK, &Settings { settings, error: String::new() }))
}

fn setting(SettingInfo { key, value, valid, meaning }: SettingInfo) -> Setting {
    Setting { key: key.into(), value, valid, meaning: meaning.into() }
}

/// `POST /config {"key": ..., "value": ...}`: 200 says that the cluster has the new value.
pub(super) async fn set<E: Env>(front: Admin<E>, body: Body) -> Result<Response, ApiError> {
    let Change { key, value } = read_json(&front, body, "the body is not a key with its value").await?;
    front.set(key.clone(), value).await?;
    probe_each!(true, "POST /config sets", key.rsplit('.').next().unwrap_or_default(), names());
    Ok(done())
}

/// The names of all settings, without their sections.
fn names() -> Vec<&'static str> {
    Config::default().cluster.describe().iter().map(|setting| setting.key).collect()
}
