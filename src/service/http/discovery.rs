//! The routes of Prophet's client URL, which report Prophet's members and leader and this node's bootstrap state as
//! JSON.

use std::sync::Arc;

use axum::{Router as App, extract::State, http::StatusCode, response::Response};

use super::{
    answers::json,
    routing::{routes, unknown_path},
};
use crate::{
    api::status::Alive,
    router::{Discovery, Standing},
};

/// Callbacks that supply the current data for the discovery responses.
#[derive(Clone)]
struct Member {
    discovery: Arc<dyn Fn() -> Discovery + Send + Sync>,
    standing: Arc<dyn Fn() -> Standing + Send + Sync>,
}

/// Returns a router that serves `GET /members`, `GET /founding` and `GET /health`.
pub fn discovery(
    discovery: impl Fn() -> Discovery + Send + Sync + 'static,
    standing: impl Fn() -> Standing + Send + Sync + 'static,
) -> App {
    let app = routes! {
        "Prophet's URL serves", Member,
        "/members": GET members;
        "/founding": GET founding;
        "/health": GET health;
    };
    app.fallback(unknown_path).with_state(Member { discovery: Arc::new(discovery), standing: Arc::new(standing) })
}

async fn members(State(member): State<Member>) -> Response {
    json(StatusCode::OK, &(member.discovery)())
}

async fn founding(State(member): State<Member>) -> Response {
    json(StatusCode::OK, &(member.standing)())
}

/// Handles `GET /health`. A Prophet member is healthy if it knows a leader.
async fn health(State(member): State<Member>) -> Response {
    if (member.discovery)().leader.is_none() {
        let why = Alive { status: "unhealthy", error: "no leader of Prophet is known" };
        return json(StatusCode::SERVICE_UNAVAILABLE, &why);
    }
    json(StatusCode::OK, &Alive { status: "healthy", error: "" })
}
