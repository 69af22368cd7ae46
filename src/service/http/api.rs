//! The route table of the HTTP API, and the handler that dispatches requests to it.

use std::time::Duration;

use axum::{
    Router as App,
    extract::Request,
    http::{HeaderMap, Method, StatusCode, Uri, header},
    middleware::from_extractor_with_state,
    response::{Redirect, Response},
};

use super::{
    ApiError, admission,
    answers::{add_hint, get_error, json, json_body, plain_error, refused, wants_hint},
    authorized::{Authorized, authorize, unauthorized},
    batch, console, cuts,
    event_source::{self, EventSource},
    export, export_changes, json_keys, kv, monitor, operate, parse, ranges, recovery,
    request::unknown,
    restored,
    routing::{as_get, is_served, routes, unknown_path, wrong_method},
    scan, settings, timeline, top, txn, upgrade, users, verify,
};
use crate::{
    api::{
        OPENAPI,
        cluster::{Prophet, Shards, Stores},
        keyspaces::Keyspaces,
        status::{Status, Version},
    },
    env::Env,
    error::{Cause, Error},
    front::{Front, Viewer},
    metrics::Audience,
    port::{Handler, Port, PortOwner},
    probe::probe_each,
    types::Instant,
};

/// The HTTP API's request handler for one connection.
struct Api<E: Env> {
    front: Front<E>,
    /// The axum router for all routes other than the key routes, which [`Self::route`] dispatches directly.
    other_paths: App,
}

/// Serves the API until the node stops.
pub(crate) async fn serve<E: Env>(front: Front<E>, port: Port<E>, owner: &PortOwner) {
    let other_paths = other_paths(front.clone());
    port.serve_http(owner, |client| Api { front: front.for_client(client.address), other_paths: other_paths.clone() })
        .await;
}

/// Health and monitoring paths, which are served even when the port is over its connection limit.
const PROBES: [&str; 5] = ["/health", "/ready", "/metrics", "/status", "/version"];

/// How long after its start a new node delays key requests while it waits for replicas, instead of rejecting them. A
/// cluster whose nodes start together needs a few seconds to create its replicas, and a user's first `curl` does not
/// retry.
const HOLD_MAX: Duration = Duration::from_secs(15);
const HOLD_POLL: Duration = Duration::from_millis(50);

impl<E: Env> Api<E> {
    /// Waits until the node serves keys or begins to shut down, or until the deadline `until` has passed.
    async fn hold(&self, until: Instant) {
        let env = &self.front.env;
        let status = &self.front.status;
        while status.serves_no_key_since().is_some() && !status.is_stopping() && env.now() < until {
            env.sleep(HOLD_POLL).await;
        }
    }

    /// Dispatches a request to its handler. Key requests bypass axum's router, because each of its layers allocates and
    /// copies.
    async fn route(&self, request: Request) -> Response {
        let path = request.uri().path();
        let route = ON_KEY.iter().find(|route| route.path == path);
        match route {
            Some(OnKey { method, .. }) if *method != as_get(request.method()) => {
                return wrong_method(&request, std::slice::from_ref(method));
            }
            None if path.strip_prefix(kv::PATH).is_none_or(str::is_empty) => {
                return Box::pin(admission::answer(&self.front, &self.other_paths, request)).await;
            }
            _ => {}
        }
        if let Some(start) = self.front.status.serves_no_key_since() {
            Box::pin(self.hold(start + HOLD_MAX)).await;
        }
        let (head, body) = request.into_parts();
        let front = match authorize(&head, &self.front) {
            Ok(front) => front,
            Err(error) => return unauthorized(&error),
        };
        let Some(route) = route else { return Box::pin(kv::kv(front, head, body)).await };
        let answer = match route.verb {
            Verb::Set => json_keys::set(&front, &head, body).await.unwrap_or_else(|error| plain_error(&error)),
            Verb::Get => json_keys::get(&front, &head).await.unwrap_or_else(|error| get_error(&error)),
            Verb::Delete => json_keys::delete(&front, &head, body).await.unwrap_or_else(|error| plain_error(&error)),
            Verb::Txn => txn::txn(&front, &head, body).await.unwrap_or_else(|error| plain_error(&error)),
            Verb::Batch => batch::batch(front, &head, body).await.unwrap_or_else(|error| plain_error(&error)),
        };
        probe_each!(is_served(&answer), "HTTP serves", route.name(), ON_KEY.iter().map(OnKey::name));
        answer
    }
}

impl<E: Env> Handler for Api<E> {
    fn refuse_unless_probe(&self, request: &Request, error: Error) -> Option<Response> {
        if PROBES.contains(&request.uri().path()) {
            return None;
        }
        Some(EventSource::of(request).map_or_else(|| refused(&error), |source| source.stream_of(error.to_string())))
    }

    fn prefers_close(head: &[u8]) -> bool {
        event_source::may_have_sent(head)
    }

    async fn answer(&self, mut request: Request) -> Response {
        let has_token = request.headers().contains_key(header::AUTHORIZATION);
        let warning = unknown::remove(&mut request);
        let event_source = EventSource::of(&request);
        let mut answer = self.route(request).await;
        if let Some(event_source) = event_source {
            answer = Box::pin(event_source.keep_trying(answer)).await;
        }
        if let Some(warning) = warning {
            answer.headers_mut().append(header::WARNING, warning);
        }
        if has_token && answer.status() == StatusCode::UNAUTHORIZED {
            self.front.fail_login().await;
        }
        answer
    }
}

/// A key route with a fixed path, such as `POST /set`. Paths under [`kv::PATH`] are matched separately.
struct OnKey {
    method: Method,
    path: &'static str,
    verb: Verb,
}

/// Identifies the handler of a key route.
enum Verb {
    Set,
    Get,
    Delete,
    Txn,
    Batch,
}

static ON_KEY: [OnKey; 5] = [
    OnKey { method: Method::POST, path: "/set", verb: Verb::Set },
    OnKey { method: Method::GET, path: "/get", verb: Verb::Get },
    OnKey { method: Method::POST, path: "/delete", verb: Verb::Delete },
    OnKey { method: Method::POST, path: "/txn", verb: Verb::Txn },
    OnKey { method: Method::POST, path: "/batch", verb: Verb::Batch },
];

impl OnKey {
    fn name(&self) -> String {
        format!("{} {}", self.method, self.path)
    }
}

/// Builds the axum router for all routes other than the key routes.
fn other_paths<E: Env>(front: Front<E>) -> App {
    let plain = routes! {
        "HTTP serves", Front<E>,
        "/scan": GET scan::scan::<E>;
        "/cuts": POST cuts::begin::<E>, DELETE cuts::end::<E>;
        "/export": GET export::export::<E>, POST export::export_from_body::<E>;
        "/export/metadata": GET export::metadata::<E>;
        "/export/revisions": POST export_changes::revisions::<E>;
        "/export/changes": POST export_changes::changes::<E>;
        "/export/rows": POST export_changes::rows::<E>;
        "/time": GET export::time::<E>;
        "/backups": POST export::note_backup::<E>;
        "/import": POST kv::import::<E>;
        "/split": POST operate::split::<E>;
        "/presplit": POST ranges::presplit::<E>;
        "/merge": POST ranges::merge::<E>;
        "/delete-range": POST ranges::delete_range::<E>;
        "/watch": GET ranges::watch::<E>, POST ranges::watch::<E>;
        "/explain": GET operate::explain::<E>;
        "/recovery": GET recovery::preview::<E>;
        "/restored": GET restored::show::<E>, POST restored::confirm::<E>;
        "/verify": GET verify::progress::<E>, POST verify::begin::<E>;
        "/upgrade": GET upgrade::show::<E>, POST upgrade::finish::<E>;
        "/keyspaces": GET keyspaces::<E>;
        "/top": GET top::show::<E>;
        "/timeline": GET timeline::show::<E>;
        "/shards": GET shards::<E>;
        "/status": GET status::<E>;
        "/stores": GET stores::<E>;
        "/health": GET monitor::health;
        "/ready": GET ready::<E>;
        "/metrics": GET metrics_text::<E>;
        "/version": GET version;
        "/openapi.json": GET async || json_body(StatusCode::OK, OPENAPI.into());
        "/": GET async || Redirect::temporary("/ui/");
    };
    let with_commands = routes! {
        "HTTP serves", Front<E>,
        "/operators": GET operate::operators::<E>, POST operate::admin::<E>;
        "/config": GET settings::show::<E>, POST settings::set::<E>;
        "/users": GET users::show::<E>, POST users::change::<E>;
        "/prophet": GET prophet::<E>, POST operate::recover_prophet::<E>;
    };
    // These paths check the caller's role before the method, so an unauthorized caller gets 401 or 403 instead of 405.
    let with_commands = with_commands.route_layer(from_extractor_with_state::<Authorized<E>, _>(front.clone()));
    plain.merge(with_commands).merge(console::routes()).fallback(unknown_path).with_state(front)
}

async fn shards<E: Env>(front: Viewer<E>, uri: Uri) -> Response {
    match parse::is_local(&uri) {
        Err(error) => plain_error(&error),
        Ok(true) => {
            let store = front.store();
            let (routes, quarantined) = front.local_shards().await;
            json(StatusCode::OK, &Shards::new(store, routes, &quarantined))
        }
        Ok(false) => {
            let status = front.cluster_status().await;
            let diagnosis = front.checker().diagnose_shards(&status).await;
            json(StatusCode::OK, &Shards::of_cluster(status, &diagnosis))
        }
    }
}

async fn status<E: Env>(front: Viewer<E>, uri: Uri) -> Response {
    let to_stop = match parse::node_to_stop(&uri) {
        Ok(node) => node,
        Err(error) => return plain_error(&error),
    };
    match Status::new(&front.checker().diagnose().await, to_stop) {
        Ok(status) => json(StatusCode::OK, &status),
        Err(_) if front.store().is_none() => refused(&Error::new(
            Cause::Starting,
            "this node has not joined its cluster yet, so it may not know that node",
        )),
        Err(error) => plain_error(&error),
    }
}

async fn stores<E: Env>(front: Viewer<E>) -> Response {
    json(StatusCode::OK, &Stores::new(&front.cluster_status().await))
}

async fn keyspaces<E: Env>(front: Viewer<E>) -> Result<Response, ApiError> {
    Ok(json(StatusCode::OK, &Keyspaces { keyspaces: front.keyspaces().await?, error: String::new() }))
}

async fn prophet<E: Env>(front: Viewer<E>) -> Response {
    json(StatusCode::OK, &Prophet::new(&front.cluster_status().await))
}

async fn ready<E: Env>(Authorized(front): Authorized<E>, uri: Uri, headers: HeaderMap) -> Response {
    let mut answer = monitor::readiness(&front, &uri, Audience::Clients).await;
    if wants_hint(&headers) {
        add_hint(&mut answer, front.route_hint(None));
    }
    answer
}

async fn metrics_text<E: Env>(Authorized(front): Authorized<E>) -> Response {
    monitor::metrics_text(&front, Audience::Clients)
}

async fn version<E: Env>(Authorized(front): Authorized<E>) -> Response {
    let cluster_version = front.cluster_version().map_or(0, |version| version.0);
    json(StatusCode::OK, &Version::here(cluster_version))
}
