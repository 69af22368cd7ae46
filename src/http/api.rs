//! The paths of the API.

use axum::{
    Router as App,
    body::Body,
    extract::Request,
    http::{Method, StatusCode, Uri, header},
    response::{IntoResponse, Response},
    routing::any,
};

use super::{
    answers::{self, answer_data, get_error, json, plain_error},
    authorized::{Authorized, authorize, unauthorized},
    bodies::{hold, read_body},
    console, export, kv, operate,
    parse::{self, ApiError},
    routing::{neither_get_nor_post, only, unknown_path, wrong_method},
    serve::Handler,
    settings, users,
};
use crate::{config::Limits, env::Env, front::Front, types::ClusterVersion, wire::Op};

/// The API of a node. Cheap to clone.
#[derive(Clone)]
pub struct Api<E: Env> {
    front: Front<E>,
    other_paths: App,
}

impl<E: Env> Api<E> {
    /// The API over `front`.
    pub fn new(front: Front<E>) -> Api<E> {
        Api { other_paths: other_paths(front.clone()), front }
    }

    /// Requests for one key do not pass axum's router, whose layers each allocate and copy.
    async fn route(&self, request: Request) -> Response {
        let kind = match (request.uri().path(), request.method()) {
            ("/set", &Method::POST) => OnKey::Set,
            ("/get", &Method::GET) => OnKey::Get,
            ("/delete", &Method::POST) => OnKey::Delete,
            ("/set" | "/delete", _) => return wrong_method(&request, &Method::POST),
            ("/get", _) => return wrong_method(&request, &Method::GET),
            (path, _) if path.strip_prefix(kv::PATH).is_some_and(|key| !key.is_empty()) => OnKey::Bytes,
            _ => return self.other_paths.answer(request).await,
        };
        let (head, body) = request.into_parts();
        match (authorize(&head, &self.front), kind) {
            (Err(failure), _) => unauthorized(&failure),
            (Ok(front), OnKey::Set) => write(&front, body, parse::set).await,
            (Ok(front), OnKey::Get) => get(&front, &head.uri).await,
            (Ok(front), OnKey::Delete) => write(&front, body, parse::delete).await,
            (Ok(front), OnKey::Bytes) => Box::pin(kv::kv(front, head, body)).await,
        }
    }
}

impl<E: Env> Handler for Api<E> {
    fn for_client(&self, address: &str) -> Self {
        Api { front: self.front.for_client(address), other_paths: self.other_paths.clone() }
    }

    async fn answer(&self, request: Request) -> Response {
        let has_token = request.headers().contains_key(header::AUTHORIZATION);
        let answer = self.route(request).await;
        if has_token && answer.status() == StatusCode::UNAUTHORIZED {
            self.front.fail_login().await;
        }
        answer
    }
}

/// A request for one key.
enum OnKey {
    Set,
    Get,
    Delete,
    /// `/kv/KEY`, with any method.
    Bytes,
}

fn other_paths<E: Env>(front: Front<E>) -> App {
    App::new()
        .route("/scan", only(Method::GET, any(operate::scan::<E>)))
        .route("/export", only(Method::GET, any(export::export::<E>)))
        .route("/split", only(Method::POST, any(operate::split::<E>)))
        .route("/operators", any(operators::<E>))
        .route("/config", any(config::<E>))
        .route("/users", any(users::users::<E>))
        .route("/explain", only(Method::GET, any(operate::explain::<E>)))
        .route("/shards", only(Method::GET, any(shards::<E>)))
        .route("/status", only(Method::GET, any(status::<E>)))
        .route("/stores", only(Method::GET, any(stores::<E>)))
        .route("/prophet", any(prophet::<E>))
        .route("/health", only(Method::GET, any(health)))
        .route("/ready", only(Method::GET, any(ready::<E>)))
        .route("/metrics", only(Method::GET, any(metrics_text::<E>)))
        .route("/version", only(Method::GET, any(version)))
        .merge(console::routes())
        .fallback(unknown_path)
        .with_state(front)
}

async fn write<E: Env>(
    front: &Front<E>,
    body: Body,
    parse: impl Fn(&[u8], &Limits) -> Result<(String, Op), ApiError>,
) -> Response {
    let body = match read_body(front, body).await {
        Ok(body) => body,
        Err(error) => return plain_error(&error),
    };
    match parse(&body, &front.limits) {
        Err(error) => plain_error(&error),
        Ok((key, op)) => match front.admit(op.name()) {
            Err(full) => plain_error(&ApiError::overloaded(&key, &full)),
            Ok(_in_flight) => answer_data(&key, front.execute(op).await, false),
        },
    }
}

async fn get<E: Env>(front: &Front<E>, uri: &Uri) -> Response {
    let has_versions = front.router.knows(ClusterVersion::CONDITIONS);
    match parse::get(uri, has_versions, &front.limits) {
        Err(error) => get_error(&error),
        Ok((key, op)) => match front.admit(op.name()) {
            Err(full) => get_error(&ApiError::overloaded(&key, &full)),
            Ok(_in_flight) => {
                let answer = answer_data(&key, front.execute(op).await, true);
                hold(&front.memory, answer).await.unwrap_or_else(|full| get_error(&ApiError::overloaded(&key, &full)))
            }
        },
    }
}

async fn shards<E: Env>(Authorized(front): Authorized<E>, uri: Uri) -> Response {
    match parse::is_local(&uri) {
        Err(error) => plain_error(&error),
        Ok(true) => {
            let store = front.router.store();
            let (routes, quarantined) = front.router.local().await;
            json(StatusCode::OK, &answers::Shards::new(store, routes, &quarantined))
        }
        Ok(false) => {
            let status = front.router.status().await;
            json(StatusCode::OK, &answers::Shards::new(status.store, status.routes, &status.quarantined))
        }
    }
}

async fn operators<E: Env>(Authorized(front): Authorized<E>, method: Method, body: Body) -> Response {
    match method {
        Method::GET => operate::operators(front).await,
        Method::POST => operate::admin(front, body).await,
        other => neither_get_nor_post(&other, "/operators"),
    }
}

async fn config<E: Env>(Authorized(front): Authorized<E>, method: Method, body: Body) -> Response {
    match method {
        Method::GET => settings::show(front).await,
        Method::POST => settings::set(front, body).await,
        other => neither_get_nor_post(&other, "/config"),
    }
}

async fn status<E: Env>(Authorized(front): Authorized<E>) -> Response {
    json(StatusCode::OK, &answers::Status::new(front.router.health().await))
}

async fn stores<E: Env>(Authorized(front): Authorized<E>) -> Response {
    json(StatusCode::OK, &answers::Stores::new(&front.router.status().await))
}

async fn prophet<E: Env>(Authorized(front): Authorized<E>, method: Method, body: Body) -> Response {
    match method {
        Method::GET => json(StatusCode::OK, &answers::Prophet::new(&front.router.status().await)),
        Method::POST => operate::recover_prophet(front, body).await,
        other => neither_get_nor_post(&other, "/prophet"),
    }
}

async fn health() -> Response {
    json(StatusCode::OK, &answers::HealthBody { status: "ok", error: "" })
}

async fn ready<E: Env>(Authorized(front): Authorized<E>, uri: Uri) -> Response {
    let is_verbose = match parse::is_verbose(&uri) {
        Ok(is_verbose) => is_verbose,
        Err(error) => return plain_error(&error),
    };
    let checks = front.router.checks();
    let (status, ready) = answers::Ready::new(&checks, is_verbose);
    json(status, &ready)
}

async fn metrics_text<E: Env>(Authorized(front): Authorized<E>) -> Response {
    const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
    ([(header::CONTENT_TYPE, OPEN_METRICS)], front.metrics_text()).into_response()
}

async fn version() -> Response {
    json(StatusCode::OK, &answers::Version::here())
}
