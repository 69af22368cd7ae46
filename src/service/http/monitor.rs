//! The monitoring port (`monitor.addr`), which serves health, readiness and metrics without requiring a certificate or
//! token. The client API has the same routes, and adds the details that may reveal a key or a user name.

use axum::{
    Router as App,
    extract::State,
    http::{StatusCode, Uri, header},
    response::{IntoResponse, Response},
};

use super::{
    answers::{json, plain_error},
    parse,
    routing::{routes, unknown_path},
};
use crate::{
    api::status::{Alive, Ready},
    env::Env,
    front::Front,
    metrics::Audience,
};

/// Replaces the reason for a failed readiness check on the monitoring port. The real reason is free text, and may
/// reveal a key or a user name.
const REASON_ELSEWHERE: &str = "the reason is at /ready of the node's HTTP address";

/// Returns the router of the monitoring port.
pub(crate) fn monitor<E: Env>(front: Front<E>) -> App {
    let app = routes! {
        "the port for monitoring serves", Front<E>,
        "/health": GET health;
        "/ready": GET ready::<E>;
        "/metrics": GET metrics::<E>;
    };
    app.fallback(unknown_path).with_state(front)
}

pub(super) async fn health() -> Response {
    json(StatusCode::OK, &Alive { status: "ok", error: "" })
}

async fn ready<E: Env>(State(front): State<Front<E>>, uri: Uri) -> Response {
    readiness(&front, &uri, Audience::Anyone).await
}

async fn metrics<E: Env>(State(front): State<Front<E>>) -> Response {
    metrics_text(&front, Audience::Anyone)
}

/// Builds the response to `GET /ready`. Unauthenticated callers do not get the reasons for failed checks.
pub(super) async fn readiness<E: Env>(front: &Front<E>, uri: &Uri, audience: Audience) -> Response {
    let parse::Readiness { is_verbose, is_strict } = match parse::readiness(uri) {
        Ok(asked) => asked,
        Err(error) => return plain_error(&error),
    };
    let mut checks = front.readiness(is_strict).await;
    if audience == Audience::Anyone {
        for trouble in checks.iter_mut().filter_map(|check| check.trouble.as_mut()) {
            *trouble = REASON_ELSEWHERE.into();
        }
    }
    let (status, ready) = Ready::new(&checks, &front.status.state(), is_verbose);
    json(status, &ready)
}

/// Builds the response to `GET /metrics`, in OpenMetrics text format.
pub(super) fn metrics_text<E: Env>(front: &Front<E>, audience: Audience) -> Response {
    const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
    ([(header::CONTENT_TYPE, OPEN_METRICS)], front.metrics_text(audience)).into_response()
}
