//! `/config`: the settings of the cluster, which Prophet's group holds.

use axum::{body::Body, http::StatusCode, response::Response};
use serde::{Deserialize, Serialize};

use super::{
    answers::{Done, json, plain_error, refused},
    bodies::read_body,
    parse::ApiError,
};
use crate::{
    client::Failure,
    config::SettingInfo,
    env::Env,
    front::Front,
    wire::{ProphetReply, ProphetRequest},
};

#[derive(Serialize)]
struct Shown {
    settings: Vec<SettingInfo>,
    error: String,
}

/// `GET /config`.
pub(super) async fn show<E: Env>(front: Front<E>) -> Response {
    match front.router.ask_prophet_for(ProphetRequest::Settings).await {
        Ok(ProphetReply::Settings(settings)) => {
            json(StatusCode::OK, &Shown { settings: settings.describe(), error: String::new() })
        }
        Ok(_) => refused(&Failure::NotNow("Prophet sent a reply of an unexpected type".into())),
        Err(failure) => refused(&failure),
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Change {
    key: String,
    value: String,
}

/// `POST /config {"key": ..., "value": ...}`: 200 says that the cluster has the new value.
pub(super) async fn set<E: Env>(front: Front<E>, body: Body) -> Response {
    let body = match read_body(&front, body).await {
        Ok(body) => body,
        Err(error) => return plain_error(&error),
    };
    let Change { key, value } = match serde_json::from_slice(&body) {
        Ok(change) => change,
        Err(error) => return plain_error(&ApiError::bad("", format!("the body is not a key with its value: {error}"))),
    };
    front.audit(&format!("set {key} to {value}"));
    match front.router.ask_prophet_for(ProphetRequest::SetSetting { key, value }).await {
        Ok(ProphetReply::Accepted) => json(StatusCode::OK, &Done::default()),
        Ok(_) => refused(&Failure::NotNow("Prophet sent a reply of an unexpected type".into())),
        Err(failure) => refused(&failure),
    }
}
