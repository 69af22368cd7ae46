//! `/config`: the settings of the cluster, which Prophet's group holds.

use axum::{body::Body, http::StatusCode, response::Response};

use super::{
    answers::{json, plain_error, refused},
    authorized::Authorized,
    bodies::read_command,
    parse::ApiError,
    request::json::cause,
};
use crate::{
    api::{
        Outcome,
        settings::{Change, Setting, Settings},
    },
    client::Failure,
    config::{Config, SettingInfo},
    env::Env,
    probe::probe_each,
    wire::{ProphetReply, ProphetRequest},
};

/// `GET /config`.
pub(super) async fn show<E: Env>(Authorized(front): Authorized<E>) -> Response {
    match front.router.ask_prophet_for(ProphetRequest::Settings).await {
        Ok(ProphetReply::Settings(settings)) => {
            let settings = settings.describe().into_iter().map(setting).collect();
            json(StatusCode::OK, &Settings { settings, error: String::new() })
        }
        Ok(_) => refused(&Failure::NotNow("Prophet sent a reply of an unexpected type".into())),
        Err(failure) => refused(&failure),
    }
}

fn setting(SettingInfo { key, value, valid, meaning }: SettingInfo) -> Setting {
    Setting { key: key.into(), value, valid, meaning: meaning.into() }
}

/// `POST /config {"key": ..., "value": ...}`: 200 says that the cluster has the new value.
pub(super) async fn set<E: Env>(Authorized(front): Authorized<E>, body: Body) -> Response {
    let body = match read_command(&front, body).await {
        Ok(body) => body,
        Err(error) => return plain_error(&error),
    };
    let Change { key, value } = match serde_json::from_slice(&body) {
        Ok(change) => change,
        Err(error) => {
            return plain_error(&ApiError::bad(
                "",
                format!("the body is not a key with its value: {}", cause(&body, &error)),
            ));
        }
    };
    front.audit(&format!("set {key} to {value}"));
    match front.router.ask_prophet_for(ProphetRequest::SetSetting { key: key.clone(), value }).await {
        Ok(ProphetReply::Accepted) => {
            // This node keeps the change for a recovery of Prophet.
            front.access.stale.notify_one();
            let name = key.rsplit('.').next().unwrap_or_default();
            probe_each!(true, "POST /config sets", name, names());
            json(StatusCode::OK, &Outcome::default())
        }
        Ok(_) => refused(&Failure::NotNow("Prophet sent a reply of an unexpected type".into())),
        Err(failure) => refused(&failure),
    }
}

/// The names of all settings, without their sections.
fn names() -> Vec<&'static str> {
    Config::default().cluster.describe().iter().map(|setting| setting.key).collect()
}
