//! The route table of the HTTP API, and the handler that dispatches requests to it.

use std::time::Duration;

use axum::{
    Router as App,
    extract::Request,
    http::{HeaderMap, Method, StatusCode, Uri, header},
    middleware::from_extractor_with_state,
    response::{Redirect, Response},
};
use matrixkv_base::{probe::probe_each, types::Instant};
use matrixkv_client::api::{OPENAPI, keyspaces::Keyspaces};
use matrixkv_node::{
    error::{Cause, Error},
    gateway::{Gateway, Viewer},
    metrics::MetricsAudience,
    port::{Handler, Port, PortContext},
};

use super::{
    admission,
    authorized::{AppState, Authorized, authorize, unauthorized},
    batch, consistent_snapshots, console,
    error::ApiError,
    event_source::{self, EventSource},
    export, export_changes, json_keys, kv, monitor, operate, parse, ranges, recovery,
    request::ignored_params,
    responses::{add_hint, error_response, failure_response, json, json_body, key_read_error, wants_hint},
    restored,
    routing::{head_as_get, is_served, routes, unknown_path, wrong_method},
    scan, settings, timeline, top, txn, upgrade, users, verify, views,
};

/// The HTTP API's request handler for one connection.
struct ApiHandler {
    gateway: Gateway,
    /// The axum router for all routes other than the key routes, which [`Self::route`] dispatches directly.
    fallback_router: App,
}

/// Serves the API until the node stops.
pub(crate) async fn serve(gateway: Gateway, port: Port, owner: &PortContext) {
    let fallback_router = build_router(gateway.clone());
    port.serve_http(owner, |client| ApiHandler {
        gateway: gateway.for_client(client.address),
        fallback_router: fallback_router.clone(),
    })
    .await;
}

/// Health and monitoring paths, which are served even when the port is over its connection limit.
const HEALTH_CHECK_PATHS: [&str; 5] = ["/health", "/ready", "/metrics", "/status", "/version"];

/// How long after its start a new node delays key requests while it waits for replicas, instead of rejecting them. A
/// cluster whose nodes start together needs a few seconds to create its replicas, and a user's first `curl` does not
/// retry.
const STARTUP_WAIT_MAX: Duration = Duration::from_secs(15);
const STARTUP_POLL_INTERVAL: Duration = Duration::from_millis(50);

impl ApiHandler {
    /// Waits until the node serves keys or begins to shut down, or until the deadline `until` has passed.
    async fn wait_until_serving(&self, until: Instant) {
        let env = &self.gateway.env;
        let status = &self.gateway.status;
        while status.refusing_reads_since().is_some() && !status.is_stopping() && env.now() < until {
            env.sleep(STARTUP_POLL_INTERVAL).await;
        }
    }

    /// Dispatches a request to its handler. Key requests bypass axum's router, because each of its layers allocates and
    /// copies.
    async fn route(&self, request: Request) -> Response {
        let path = request.uri().path();
        let route = KEY_ROUTES.iter().find(|route| route.path == path);
        match route {
            Some(KeyRoute { method, .. }) if *method != head_as_get(request.method()) => {
                return wrong_method(&request, std::slice::from_ref(method));
            }
            None if path.strip_prefix(kv::PATH).is_none_or(str::is_empty) => {
                return Box::pin(admission::call_with_limits(&self.gateway, &self.fallback_router, request)).await;
            }
            _ => {}
        }
        if let Some(start) = self.gateway.status.refusing_reads_since() {
            Box::pin(self.wait_until_serving(start + STARTUP_WAIT_MAX)).await;
        }
        let (head, body) = request.into_parts();
        let gateway = match authorize(&head, &self.gateway) {
            Ok(gateway) => gateway,
            Err(error) => return unauthorized(&error),
        };
        let Some(route) = route else { return Box::pin(kv::kv(gateway, head, body)).await };
        let response = match route.kind {
            KeyRouteKind::Set => {
                json_keys::set(&gateway, &head, body).await.unwrap_or_else(|error| error_response(&error))
            }
            KeyRouteKind::Get => json_keys::get(&gateway, &head).await.unwrap_or_else(|error| key_read_error(&error)),
            KeyRouteKind::Delete => {
                json_keys::delete(&gateway, &head, body).await.unwrap_or_else(|error| error_response(&error))
            }
            KeyRouteKind::Txn => txn::txn(&gateway, &head, body).await.unwrap_or_else(|error| error_response(&error)),
            KeyRouteKind::Batch => {
                batch::batch(gateway, &head, body).await.unwrap_or_else(|error| error_response(&error))
            }
        };
        probe_each!(is_served(&response), "HTTP serves", route.name(), KEY_ROUTES.iter().map(KeyRoute::name));
        response
    }
}

impl Handler for ApiHandler {
    fn refuse_unless_probe(&self, request: &Request, error: Error) -> Option<Response> {
        if HEALTH_CHECK_PATHS.contains(&request.uri().path()) {
            return None;
        }
        Some(
            EventSource::from_request(request)
                .map_or_else(|| failure_response(&error), |source| source.error_stream(error.to_string())),
        )
    }

    fn prefers_close(head: &[u8]) -> bool {
        event_source::may_be_event_source(head)
    }

    async fn handle(&self, mut request: Request) -> Response {
        let has_token = request.headers().contains_key(header::AUTHORIZATION);
        let warning = ignored_params::strip(&mut request);
        let event_source = EventSource::from_request(&request);
        let mut response = self.route(request).await;
        if let Some(event_source) = event_source {
            response = Box::pin(event_source.wrap_transient_error(response)).await;
        }
        if let Some(warning) = warning {
            response.headers_mut().append(header::WARNING, warning);
        }
        if has_token && response.status() == StatusCode::UNAUTHORIZED {
            self.gateway.on_failed_login().await;
        }
        response
    }
}

/// A key route with a fixed path, such as `POST /set`. Paths under [`kv::PATH`] are matched separately.
struct KeyRoute {
    method: Method,
    path: &'static str,
    kind: KeyRouteKind,
}

/// Identifies the handler of a key route.
enum KeyRouteKind {
    Set,
    Get,
    Delete,
    Txn,
    Batch,
}

static KEY_ROUTES: [KeyRoute; 5] = [
    KeyRoute { method: Method::POST, path: "/set", kind: KeyRouteKind::Set },
    KeyRoute { method: Method::GET, path: "/get", kind: KeyRouteKind::Get },
    KeyRoute { method: Method::POST, path: "/delete", kind: KeyRouteKind::Delete },
    KeyRoute { method: Method::POST, path: "/txn", kind: KeyRouteKind::Txn },
    KeyRoute { method: Method::POST, path: "/batch", kind: KeyRouteKind::Batch },
];

impl KeyRoute {
    fn name(&self) -> String {
        format!("{} {}", self.method, self.path)
    }
}

/// Builds the axum router for all routes other than the key routes.
fn build_router(gateway: Gateway) -> App {
    let plain = routes! {
        "HTTP serves", AppState,
        "/scan": GET scan::scan;
        "/cuts": POST consistent_snapshots::create, DELETE consistent_snapshots::release;
        "/export": GET export::export, POST export::export_from_body;
        "/export/metadata": GET export::metadata;
        "/export/revisions": POST export_changes::revisions;
        "/export/changes": POST export_changes::changes;
        "/export/rows": POST export_changes::rows;
        "/time": GET export::time;
        "/backups": POST export::backup_command;
        "/import": POST kv::import;
        "/split": POST operate::split;
        "/presplit": POST ranges::presplit;
        "/merge": POST ranges::merge;
        "/delete-range": POST ranges::delete_range;
        "/watch": GET ranges::watch, POST ranges::watch;
        "/explain": GET operate::explain;
        "/recovery": GET recovery::preview;
        "/restored": GET restored::show, POST restored::confirm;
        "/verify": GET verify::progress, POST verify::begin;
        "/upgrade": GET upgrade::show, POST upgrade::finish;
        "/keyspaces": GET keyspaces;
        "/top": GET top::show;
        "/timeline": GET timeline::show;
        "/shards": GET shards;
        "/status": GET status;
        "/stores": GET stores;
        "/health": GET monitor::health;
        "/ready": GET ready;
        "/metrics": GET metrics_text;
        "/version": GET version;
        "/openapi.json": GET async || json_body(StatusCode::OK, OPENAPI.into());
        "/": GET async || Redirect::temporary("/ui/");
    };
    let with_commands = routes! {
        "HTTP serves", AppState,
        "/operators": GET operate::operators, POST operate::submit_command;
        "/config": GET settings::show, POST settings::set;
        "/users": GET users::show, POST users::change;
        "/prophet": GET prophet, POST operate::recover_prophet;
    };
    // These paths check the caller's role before the method, so an unauthorized caller gets 401 or 403 instead of 405.
    let state = AppState(gateway);
    let with_commands = with_commands.route_layer(from_extractor_with_state::<Authorized, _>(state.clone()));
    plain.merge(with_commands).merge(console::routes()).fallback(unknown_path).with_state(state)
}

async fn shards(gateway: Viewer, uri: Uri) -> Response {
    match parse::is_local(&uri) {
        Err(error) => error_response(&error),
        Ok(true) => {
            let store = gateway.store();
            let (routes, quarantined) = gateway.local_shards().await;
            json(StatusCode::OK, &views::store_shards(store, routes, &quarantined))
        }
        Ok(false) => {
            let status = gateway.cluster_status().await;
            let diagnosis = gateway.health_checker().diagnose_shards(&status).await;
            json(StatusCode::OK, &views::cluster_shards(status, &diagnosis))
        }
    }
}

async fn status(gateway: Viewer, uri: Uri) -> Response {
    let to_stop = match parse::node_to_stop(&uri) {
        Ok(node) => node,
        Err(error) => return error_response(&error),
    };
    match views::status(&gateway.health_checker().diagnose().await, to_stop) {
        Ok(status) => json(StatusCode::OK, &status),
        Err(_) if gateway.store().is_none() => failure_response(&Error::new(
            Cause::Starting,
            "this node has not joined its cluster yet, so it may not know that node",
        )),
        Err(error) => error_response(&error),
    }
}

async fn stores(gateway: Viewer) -> Response {
    json(StatusCode::OK, &views::stores(&gateway.cluster_status().await))
}

async fn keyspaces(gateway: Viewer) -> Result<Response, ApiError> {
    Ok(json(StatusCode::OK, &Keyspaces { keyspaces: gateway.keyspaces().await?, error: String::new() }))
}

async fn prophet(gateway: Viewer) -> Response {
    json(StatusCode::OK, &views::prophet(&gateway.cluster_status().await))
}

async fn ready(Authorized(gateway): Authorized, uri: Uri, headers: HeaderMap) -> Response {
    let mut response = monitor::readiness(&gateway, &uri, MetricsAudience::Clients).await;
    if wants_hint(&headers) {
        add_hint(&mut response, gateway.route_hint(None));
    }
    response
}

async fn metrics_text(Authorized(gateway): Authorized) -> Response {
    monitor::metrics_text(&gateway, MetricsAudience::Clients)
}

async fn version(Authorized(gateway): Authorized) -> Response {
    let cluster_version = gateway.cluster_version().map_or(0, |version| version.0);
    json(StatusCode::OK, &views::version(cluster_version))
}
