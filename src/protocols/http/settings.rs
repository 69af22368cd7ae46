//! `/config`: reads and changes the cluster-wide settings, which Prophet's raft group stores.

use axum_core::{body::Body, response::Response};
use http::StatusCode;
use matrixkv_base::{
    config::{Config, SettingInfo},
    probe::probe_each,
};
use matrixkv_client::api::settings::{Change, Setting, Settings};
use matrixkv_node::gateway::{AdminGateway, ViewerGateway};

use super::{
    bodies::read_json,
    error::ApiError,
    responses::{json, ok_response},
};

/// Handles `GET /config`: lists all cluster settings with their current values.
pub(super) async fn show(gateway: ViewerGateway) -> Result<Response, ApiError> {
    let stored = gateway.settings().await?;
    let settings = stored.describe().into_iter().map(to_api_setting).collect();
    Ok(json(StatusCode::OK, &Settings { settings, closed: stored.is_closed, error: String::new() }))
}

fn to_api_setting(SettingInfo { key, value, valid_values: valid, meaning }: SettingInfo) -> Setting {
    Setting { key: key.into(), value, valid, meaning: meaning.into() }
}

/// Handles `POST /config {"key": ..., "value": ...}`: changes one setting. A 200 means that the cluster has stored the
/// new value.
pub(super) async fn set(gateway: AdminGateway, body: Body) -> Result<Response, ApiError> {
    let Change { key, value } = read_json(&gateway, body, "invalid request body").await?;
    gateway.set_cluster_setting(key.clone(), value).await?;
    probe_each!(true, "POST /config sets", key.rsplit('.').next().unwrap_or_default(), setting_names());
    Ok(ok_response())
}

/// Returns the names of all cluster settings, without their section prefixes.
fn setting_names() -> Vec<&'static str> {
    Config::default().cluster.describe().iter().map(|setting| setting.key).collect()
}
