//! The paths of the API.

use axum::{
    Router as App,
    body::Body,
    http::{Method, StatusCode, Uri, header},
    response::{IntoResponse, Response},
    routing::any,
};

use super::{
    answers::{self, answer_data, get_error, json, plain_error},
    authorized::Authorized,
    bodies::{hold, read_body},
    console, export, kv, operate,
    parse::{self, ApiError},
    routing::{neither_get_nor_post, only, unknown_path},
    settings, users,
};
use crate::{env::Env, front::Front, types::ClusterVersion, wire::Op};

/// The API over `front`.
pub fn api<E: Env>(front: Front<E>) -> App {
    App::new()
        .route("/set", only(Method::POST, any(set::<E>)))
        .route("/get", only(Method::GET, any(get::<E>)))
        .route("/delete", only(Method::POST, any(delete::<E>)))
        .route(&format!("{}{{*key}}", kv::PATH), any(kv::kv::<E>))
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

async fn set<E: Env>(Authorized(front): Authorized<E>, body: Body) -> Response {
    match read_body(&front, body).await {
        Err(error) => plain_error(&error),
        Ok(body) => write(&front, parse::set(&body, &front.limits)).await,
    }
}

async fn delete<E: Env>(Authorized(front): Authorized<E>, body: Body) -> Response {
    match read_body(&front, body).await {
        Err(error) => plain_error(&error),
        Ok(body) => write(&front, parse::delete(&body, &front.limits)).await,
    }
}

async fn write<E: Env>(front: &Front<E>, asked: Result<(String, Op), ApiError>) -> Response {
    match asked {
        Err(error) => plain_error(&error),
        Ok((key, op)) => match front.admit(op.name()) {
            Err(full) => plain_error(&ApiError::overloaded(&key, &full)),
            Ok(_in_flight) => answer_data(&key, front.execute(op).await, false),
        },
    }
}

async fn get<E: Env>(Authorized(front): Authorized<E>, uri: Uri) -> Response {
    let has_versions = front.router.knows(ClusterVersion::CONDITIONS);
    match parse::get(&uri, has_versions, &front.limits) {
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
