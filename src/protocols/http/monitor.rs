//! The monitoring port (`monitor.addr`), which serves health, readiness and metrics without requiring a certificate or
//! token. The client API has the same routes, and adds the details that may reveal a key or a user name.

use axum::{
    Router as App,
    extract::State,
    http::{StatusCode, Uri, header},
    response::{IntoResponse, Response},
};
use matrixkv_client::api::status::Alive;
use matrixkv_node::{gateway::Gateway, metrics::MetricsAudience};

use super::{
    parse,
    responses::{error_response, json},
    routing::{routes, unknown_path},
    views,
};

/// The text that the unauthenticated monitoring port shows instead of the reason for a failed readiness check. The real
/// reason is free text, and may reveal a key or a user name.
const REDACTED_REASON: &str = "the reason is at /ready of the node's HTTP address";

/// Returns the router of the monitoring port.
pub(crate) fn monitor(gateway: Gateway) -> App {
    let app = routes! {
        "the port for monitoring serves", Gateway,
        "/health": GET health;
        "/ready": GET ready;
        "/metrics": GET metrics;
    };
    app.fallback(unknown_path).with_state(gateway)
}

pub(super) async fn health() -> Response {
    json(StatusCode::OK, &Alive { status: "ok", error: "" })
}

async fn ready(State(gateway): State<Gateway>, uri: Uri) -> Response {
    readiness(&gateway, &uri, MetricsAudience::Anyone).await
}

async fn metrics(State(gateway): State<Gateway>) -> Response {
    metrics_text(&gateway, MetricsAudience::Anyone)
}

/// Builds the response to `GET /ready`. Unauthenticated callers do not get the reasons for failed checks.
pub(super) async fn readiness(gateway: &Gateway, uri: &Uri, audience: MetricsAudience) -> Response {
    let parse::ReadinessParams { is_verbose, is_strict } = match parse::readiness(uri) {
        Ok(params) => params,
        Err(error) => return error_response(&error),
    };
    let mut checks = gateway.readiness(is_strict).await;
    if audience == MetricsAudience::Anyone {
        for problem in checks.iter_mut().filter_map(|check| check.problem.as_mut()) {
            *problem = REDACTED_REASON.into();
        }
    }
    let (status, ready) = views::readiness(&checks, &gateway.status.state(), is_verbose);
    json(status, &ready)
}

/// Builds the response to `GET /metrics`, in OpenMetrics text format.
pub(super) fn metrics_text(gateway: &Gateway, audience: MetricsAudience) -> Response {
    const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
    ([(header::CONTENT_TYPE, OPEN_METRICS)], gateway.metrics_text(audience)).into_response()
}
