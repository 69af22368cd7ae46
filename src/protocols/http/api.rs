//! The route table of the HTTP API, and the handler that dispatches requests to it.

use std::time::Duration;

use axum_core::{body::Body, extract::Request, response::Response};
use http::{HeaderMap, Method, StatusCode, Uri, header};
use matrixkv_base::{probe::probe_each, types::Instant};
use matrixkv_client::api::{OPENAPI, keyspaces::Keyspaces};
use matrixkv_node::{
    error::{Cause, Error},
    gateway::{AdminGateway, Exporter, Gateway, ViewerGateway},
    metrics::MetricsAudience,
    port::{Handler, Port, PortContext},
};

use super::{
    admission,
    authorized::{AuthorizedGateway, authorize, unauthorized},
    batch, consistent_snapshots, console,
    error::ApiError,
    event_source::{self, EventSource},
    export, export_changes, json_keys, keyspaces, kv, monitor, operate, parse, ranges, recovery,
    request::ignored_params,
    responses::{
        add_route_hint, encoded_json_response, error_response, failure_response, json, key_read_error, wants_route_hint,
    },
    restored,
    routing::{
        Endpoint, dispatch, endpoints, finish_response, head_as_get, is_success_or_redirect, unknown_path, wrong_method,
    },
    scan, settings, timeline, top, txn, upgrade, users, verify, views,
};

/// How the requests for one path are served.
enum Route {
    /// A path that operates on a key and accepts a single HTTP method, such as `POST /set`. Its handler is called
    /// directly rather than through an [`Endpoint`], which avoids allocating a future.
    Key(Method, KeyEndpoint),
    /// The path is a prefix that is followed by a key. [`kv::handle_kv_request`] handles all methods.
    KeyInPath,
    /// A path with one endpoint per HTTP method. The request's method is checked first. The caller's role is checked
    /// afterwards, when the handler's arguments are extracted from the request.
    MethodCheckedFirst(&'static [Endpoint<Gateway>]),
    /// A path with one endpoint per HTTP method. Unlike in `MethodCheckedFirst`, the caller's role is checked before
    /// the method, so an unauthorized caller gets 401 or 403 rather than 405.
    RoleCheckedBeforeMethod(&'static [Endpoint<Gateway>]),
}

/// Identifies the handler of a [`Route::Key`].
enum KeyEndpoint {
    Set,
    Get,
    Delete,
    Txn,
    Batch,
}

/// Builds an entry of [`ROUTES`] from a variant of [`Route`], a path, and a list in the form that [`endpoints`] takes.
macro_rules! route {
    ($variant:ident $path:literal: $($endpoints:tt)+) => {
        ($path, Route::$variant(endpoints!("HTTP serves", $path, $($endpoints)+)))
    };
}

/// All paths of the API and the web console. The table is searched in order, so the key routes come first.
static ROUTES: &[(&str, Route)] = &[
    ("/set", Route::Key(Method::POST, KeyEndpoint::Set)),
    ("/get", Route::Key(Method::GET, KeyEndpoint::Get)),
    ("/delete", Route::Key(Method::POST, KeyEndpoint::Delete)),
    ("/txn", Route::Key(Method::POST, KeyEndpoint::Txn)),
    ("/batch", Route::Key(Method::POST, KeyEndpoint::Batch)),
    (kv::PATH, Route::KeyInPath),
    route!(MethodCheckedFirst "/scan": GET scan::scan(AuthorizedGateway, Uri, HeaderMap)),
    route!(MethodCheckedFirst "/cuts": POST consistent_snapshots::create(AuthorizedGateway),
        DELETE consistent_snapshots::release(AuthorizedGateway, Uri)),
    route!(MethodCheckedFirst "/export": GET export::export(Exporter, Uri), POST export::export_from_body(Exporter, Uri, Body)),
    route!(MethodCheckedFirst "/export/metadata": GET export::export_metadata(Exporter)),
    route!(MethodCheckedFirst "/export/revisions": POST export_changes::export_shard_revisions(Exporter, Body)),
    route!(MethodCheckedFirst "/export/changes": POST export_changes::export_changed_keys(Exporter, Body)),
    route!(MethodCheckedFirst "/export/rows": POST export_changes::export_snapshot_rows(Exporter, Body)),
    route!(MethodCheckedFirst "/time": GET export::get_cluster_time(AuthorizedGateway)),
    route!(MethodCheckedFirst "/backups": POST export::handle_backup_command(Exporter, Body)),
    route!(MethodCheckedFirst "/import": POST kv::import(AuthorizedGateway, Uri, HeaderMap, Body)),
    route!(MethodCheckedFirst "/split": POST operate::split(AdminGateway, Body)),
    route!(MethodCheckedFirst "/presplit": POST ranges::presplit(AdminGateway, Body)),
    route!(MethodCheckedFirst "/merge": POST ranges::merge(AdminGateway, Body)),
    route!(MethodCheckedFirst "/delete-range": POST ranges::delete_range(AuthorizedGateway, Body)),
    route!(MethodCheckedFirst "/watch": GET ranges::watch(AuthorizedGateway, Method, Uri, HeaderMap, Body),
        POST ranges::watch(AuthorizedGateway, Method, Uri, HeaderMap, Body)),
    route!(MethodCheckedFirst "/explain": GET operate::explain_shard_placement(ViewerGateway, Uri)),
    route!(MethodCheckedFirst "/recovery": GET recovery::preview(ViewerGateway, Uri)),
    route!(MethodCheckedFirst "/restored": GET restored::get_restore_status(ViewerGateway), POST restored::confirm(AdminGateway, Body)),
    route!(MethodCheckedFirst "/verify": GET verify::get_verification_progress(ViewerGateway), POST verify::start_verification(AdminGateway, Body)),
    route!(MethodCheckedFirst "/upgrade": GET upgrade::get_upgrade_status(ViewerGateway), POST upgrade::finish(AdminGateway, Body)),
    route!(MethodCheckedFirst "/keyspaces": GET list_keyspaces(ViewerGateway)),
    route!(MethodCheckedFirst "/keyspaces/read": POST keyspaces::read(AdminGateway, Body)),
    route!(MethodCheckedFirst "/keyspaces/write": POST keyspaces::write(AdminGateway, Body)),
    route!(MethodCheckedFirst "/top": GET top::get_usage_report(AdminGateway)),
    route!(MethodCheckedFirst "/timeline": GET timeline::get_timeline(ViewerGateway)),
    route!(MethodCheckedFirst "/shards": GET list_shards(ViewerGateway, Uri)),
    route!(MethodCheckedFirst "/status": GET get_cluster_status(ViewerGateway, Uri)),
    route!(MethodCheckedFirst "/stores": GET list_stores(ViewerGateway)),
    route!(MethodCheckedFirst "/health": GET monitor::health()),
    route!(MethodCheckedFirst "/ready": GET get_readiness(AuthorizedGateway, Uri, HeaderMap)),
    route!(MethodCheckedFirst "/metrics": GET get_metrics_text(AuthorizedGateway)),
    route!(MethodCheckedFirst "/version": GET get_version(AuthorizedGateway)),
    route!(MethodCheckedFirst "/openapi.json": GET get_openapi_spec()),
    route!(RoleCheckedBeforeMethod "/operators": GET operate::operators(ViewerGateway), POST operate::submit_command(AdminGateway, Body)),
    route!(RoleCheckedBeforeMethod "/config": GET settings::show(ViewerGateway), POST settings::set(AdminGateway, Body)),
    route!(RoleCheckedBeforeMethod "/users": GET users::list_users(AdminGateway), POST users::handle_user_change(AdminGateway, Body)),
    route!(RoleCheckedBeforeMethod "/prophet": GET get_prophet_status(ViewerGateway), POST operate::recover_prophet(AdminGateway, Body)),
    route!(MethodCheckedFirst "/": GET console::redirect_from_root()),
    route!(MethodCheckedFirst "/ui": GET console::redirect_to_trailing_slash()),
    route!(MethodCheckedFirst "/ui/": GET console::serve_console_html(AuthorizedGateway)),
    route!(MethodCheckedFirst "/ui/app.js": GET console::serve_console_script()),
    route!(MethodCheckedFirst "/ui/style.css": GET console::serve_console_stylesheet()),
    route!(MethodCheckedFirst "/ui/icon.svg": GET console::serve_console_icon()),
    route!(MethodCheckedFirst "/ui/events": GET console::events(ViewerGateway)),
];

fn find_route(path: &str) -> Option<&'static Route> {
    let entry = ROUTES.iter().find(|(known, route)| match route {
        Route::KeyInPath => path.len() > known.len() && path.starts_with(*known),
        _ => path == *known,
    });
    entry.map(|(_, route)| route)
}

/// Returns the method and path of each [`Route::Key`]. These strings are the names of the probes that check whether
/// tests have exercised each route.
fn key_route_names() -> impl Iterator<Item = String> {
    ROUTES.iter().filter_map(|(path, route)| match route {
        Route::Key(method, _) => Some(format!("{method} {path}")),
        _ => None,
    })
}

/// The HTTP API's request handler for one connection.
struct ApiHandler {
    gateway: Gateway,
}

/// Serves the API until the node stops.
pub(crate) async fn serve(gateway: Gateway, port: Port, owner: &PortContext) {
    port.serve_http(owner, |client| ApiHandler { gateway: gateway.for_client(client.address) }).await;
}

/// Health and monitoring paths, which are served even when the port is over its connection limit.
const HEALTH_CHECK_PATHS: [&str; 5] = ["/health", "/ready", "/metrics", "/status", "/version"];

/// How long after its start a new node delays key requests while it waits for replicas, instead of rejecting them. A
/// cluster whose nodes start together needs a few seconds to create its replicas, and a user's first `curl` does not
/// retry.
const STARTUP_REQUEST_DELAY_MAX: Duration = Duration::from_secs(15);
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

    /// Dispatches a request to the handler that [`ROUTES`] lists for it.
    async fn route(&self, request: Request) -> Response {
        let route = find_route(request.uri().path());
        match route {
            Some(Route::Key(method, _)) if *method != head_as_get(request.method()) => {
                return wrong_method(&request, std::slice::from_ref(method));
            }
            Some(Route::Key(..) | Route::KeyInPath) => {}
            _ => {
                let call = move |request| self.call_endpoint(route, request);
                return Box::pin(admission::call_with_limits(&self.gateway, request, call)).await;
            }
        }
        if let Some(start) = self.gateway.status.refusing_reads_since() {
            Box::pin(self.wait_until_serving(start + STARTUP_REQUEST_DELAY_MAX)).await;
        }
        let (head, body) = request.into_parts();
        let gateway = match authorize(&head, &self.gateway) {
            Ok(gateway) => gateway,
            Err(error) => return unauthorized(&error),
        };
        let Some(Route::Key(method, handler)) = route else {
            return Box::pin(kv::handle_kv_request(gateway, head, body)).await;
        };
        let response = match handler {
            KeyEndpoint::Set => {
                json_keys::set(&gateway, &head, body).await.unwrap_or_else(|error| error_response(&error))
            }
            KeyEndpoint::Get => json_keys::get(&gateway, &head).await.unwrap_or_else(|error| key_read_error(&error)),
            KeyEndpoint::Delete => {
                json_keys::delete(&gateway, &head, body).await.unwrap_or_else(|error| error_response(&error))
            }
            KeyEndpoint::Txn => txn::txn(&gateway, &head, body).await.unwrap_or_else(|error| error_response(&error)),
            KeyEndpoint::Batch => {
                batch::batch(gateway, &head, body).await.unwrap_or_else(|error| error_response(&error))
            }
        };
        probe_each!(
            is_success_or_redirect(&response),
            "HTTP serves",
            format!("{method} {}", head.uri.path()),
            key_route_names()
        );
        response
    }

    /// Serves a request for any path other than those that read or write individual keys. `route` is `None` if the path
    /// is unknown.
    async fn call_endpoint(&self, route: Option<&'static Route>, request: Request) -> Response {
        let method = request.method().clone();
        let response = match route {
            Some(Route::MethodCheckedFirst(endpoints)) => dispatch(endpoints, &self.gateway, request).await,
            Some(Route::RoleCheckedBeforeMethod(endpoints)) => {
                let (head, body) = request.into_parts();
                if let Err(error) = authorize(&head, &self.gateway) {
                    return finish_response(&method, unauthorized(&error));
                }
                dispatch(endpoints, &self.gateway, Request::from_parts(head, body)).await
            }
            _ => unknown_path(request.uri()),
        };
        finish_response(&method, response)
    }
}

impl Handler for ApiHandler {
    fn reject_unless_health_probe(&self, request: &Request, error: Error) -> Option<Response> {
        if HEALTH_CHECK_PATHS.contains(&request.uri().path()) {
            return None;
        }
        Some(
            EventSource::from_request(request)
                .map_or_else(|| failure_response(&error), |source| source.error_stream(error.to_string())),
        )
    }

    fn closes_connection_on_overload(head: &[u8]) -> bool {
        event_source::may_be_event_source(head)
    }

    async fn handle(&self, mut request: Request) -> Response {
        let has_token = request.headers().contains_key(header::AUTHORIZATION);
        let warning = ignored_params::strip_ignored_params(&mut request);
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

async fn get_openapi_spec() -> Response {
    encoded_json_response(StatusCode::OK, OPENAPI.into())
}

async fn list_shards(gateway: ViewerGateway, uri: Uri) -> Response {
    match parse::requests_only_local_shards(&uri) {
        Err(error) => error_response(&error),
        Ok(true) => {
            let store = gateway.store();
            let (routes, quarantined) = gateway.local_shards().await;
            json(StatusCode::OK, &views::store_shards_json(store, routes, &quarantined))
        }
        Ok(false) => {
            let status = gateway.cluster_status().await;
            let diagnosis = gateway.health_checker().diagnose_shards(&status).await;
            json(StatusCode::OK, &views::cluster_shards_json(status, &diagnosis))
        }
    }
}

async fn get_cluster_status(gateway: ViewerGateway, uri: Uri) -> Response {
    let to_stop = match parse::parse_can_stop_parameter(&uri) {
        Ok(node) => node,
        Err(error) => return error_response(&error),
    };
    match views::status_json(&gateway.health_checker().diagnose().await, to_stop) {
        Ok(status) => json(StatusCode::OK, &status),
        Err(_) if gateway.store().is_none() => failure_response(&Error::new(
            Cause::Starting,
            "this node has not joined its cluster yet, so it may not know that node",
        )),
        Err(error) => error_response(&error),
    }
}

async fn list_stores(gateway: ViewerGateway) -> Response {
    json(StatusCode::OK, &views::stores_json(&gateway.cluster_status().await))
}

async fn list_keyspaces(gateway: ViewerGateway) -> Result<Response, ApiError> {
    Ok(json(StatusCode::OK, &Keyspaces { keyspaces: gateway.keyspaces().await?, error: String::new() }))
}

async fn get_prophet_status(gateway: ViewerGateway) -> Response {
    json(StatusCode::OK, &views::prophet_status_json(&gateway.cluster_status().await))
}

async fn get_readiness(AuthorizedGateway(gateway): AuthorizedGateway, uri: Uri, headers: HeaderMap) -> Response {
    let mut response = monitor::readiness(&gateway, &uri, MetricsAudience::Clients).await;
    if wants_route_hint(&headers) {
        add_route_hint(&mut response, gateway.route_hint(None));
    }
    response
}

async fn get_metrics_text(AuthorizedGateway(gateway): AuthorizedGateway) -> Response {
    monitor::metrics_text(&gateway, MetricsAudience::Clients)
}

async fn get_version(AuthorizedGateway(gateway): AuthorizedGateway) -> Response {
    let cluster_version = gateway.cluster_version().map_or(0, |version| version.0);
    json(StatusCode::OK, &views::version_json(cluster_version))
}
