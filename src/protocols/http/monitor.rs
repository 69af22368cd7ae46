//! The monitoring port (`monitor.addr`), which serves health, readiness and metrics without requiring a certificate or
//! token. The client API has the same routes, and adds the details that may reveal a key or a user name.

use std::{future::pending, sync::Arc};

use axum_core::{
    body::Body,
    extract::Request,
    response::{IntoResponse, Response},
};
use futures_util::future::BoxFuture;
use http::{StatusCode, Uri, header, request::Parts};
use matrixkv_client::api::status::Alive;
use matrixkv_node::{error::Error, gateway::Gateway, metrics::MetricsAudience, port::DynHandler};

use super::{
    error::ApiError,
    parse,
    responses::{error_response, json},
    routing::{Endpoint, HandlerArgument, dispatch, endpoints, finish_response, unknown_path},
    views,
};

/// The text that the unauthenticated monitoring port shows instead of the reason for a failed readiness check. The real
/// reason is free text, and may reveal a key or a user name.
const REDACTED_REASON: &str = "the reason is at /ready of the node's HTTP address";

/// The paths of the monitoring port, with their methods and handlers.
static ROUTES: &[(&str, &[Endpoint<MonitorHandler>])] = &[
    ("/health", endpoints!("the port for monitoring serves", "/health", GET health())),
    ("/ready", endpoints!("the port for monitoring serves", "/ready", GET ready(Gateway, Uri))),
    ("/metrics", endpoints!("the port for monitoring serves", "/metrics", GET metrics(Gateway))),
];

/// The request handler of the monitoring port.
pub(crate) struct MonitorHandler(pub Gateway);

impl DynHandler for MonitorHandler {
    fn handle(self: Arc<Self>, request: Request) -> BoxFuture<'static, Response> {
        Box::pin(async move {
            let method = request.method().clone();
            let path = request.uri().path();
            let endpoints = ROUTES.iter().find(|(known, _)| *known == path).map(|(_, endpoints)| *endpoints);
            let response = match endpoints {
                Some(endpoints) => dispatch(endpoints, &*self, request).await,
                None => unknown_path(request.uri()),
            };
            finish_response(&method, response)
        })
    }

    /// All routes are cheap, so they are served even beyond the port's connection limits.
    fn reject_unless_health_probe(&self, _: &Request, _: Error) -> Option<Response> {
        None
    }

    fn close_requested(&self) -> BoxFuture<'_, ()> {
        Box::pin(pending())
    }
}

/// Lets a handler on the monitoring port take a `Gateway` argument without an authorization check. No other port allows
/// that.
impl HandlerArgument<MonitorHandler> for Gateway {
    fn extract(_: &Parts, _: &mut Body, handler: &MonitorHandler) -> Result<Self, ApiError> {
        Ok(handler.0.clone())
    }
}

pub(super) async fn health() -> Response {
    json(StatusCode::OK, &Alive { status: "ok", error: "" })
}

async fn ready(gateway: Gateway, uri: Uri) -> Response {
    readiness(&gateway, &uri, MetricsAudience::Anyone).await
}

async fn metrics(gateway: Gateway) -> Response {
    metrics_text(&gateway, MetricsAudience::Anyone)
}

/// Builds the response to `GET /ready`. Unauthenticated callers do not get the reasons for failed checks.
pub(super) async fn readiness(gateway: &Gateway, uri: &Uri, audience: MetricsAudience) -> Response {
    let parse::ReadinessParams { is_verbose, is_strict } = match parse::parse_readiness_params(uri) {
        Ok(params) => params,
        Err(error) => return error_response(&error),
    };
    let mut checks = gateway.readiness(is_strict).await;
    if audience == MetricsAudience::Anyone {
        for problem in checks.iter_mut().filter_map(|check| check.problem.as_mut()) {
            *problem = REDACTED_REASON.into();
        }
    }
    let (status, ready) = views::readiness_json(&checks, &gateway.status.state(), is_verbose);
    json(status, &ready)
}

/// Builds the response to `GET /metrics`, in OpenMetrics text format.
pub(super) fn metrics_text(gateway: &Gateway, audience: MetricsAudience) -> Response {
    const OPEN_METRICS_CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
    ([(header::CONTENT_TYPE, OPEN_METRICS_CONTENT_TYPE)], gateway.metrics_text(audience)).into_response()
}
