//! The routes of Prophet's client URL, which report Prophet's members and leader and this node's bootstrap state as
//! JSON.

use std::sync::Arc;

use axum::{Router as App, extract::State, http::StatusCode, response::Response};

use super::{
    responses::json,
    routing::{routes, unknown_path},
};
use crate::{
    api::status::Alive,
    router::{BootstrapStatus, DiscoveredMembers},
};

/// Callbacks that supply the current data for the discovery responses.
#[derive(Clone)]
struct DiscoverySources {
    discovery: Arc<dyn Fn() -> DiscoveredMembers + Send + Sync>,
    bootstrap_state: Arc<dyn Fn() -> BootstrapStatus + Send + Sync>,
}

/// Returns a router that serves `GET /members`, `GET /founding` and `GET /health`.
pub fn discovery(
    discovery: impl Fn() -> DiscoveredMembers + Send + Sync + 'static,
    standing: impl Fn() -> BootstrapStatus + Send + Sync + 'static,
) -> App {
    let app = routes! {
        "Prophet's URL serves", DiscoverySources,
        "/members": GET members;
        "/founding": GET founding;
        "/health": GET health;
    };
    app.fallback(unknown_path)
        .with_state(DiscoverySources { discovery: Arc::new(discovery), bootstrap_state: Arc::new(standing) })
}

async fn members(State(member): State<DiscoverySources>) -> Response {
    json(StatusCode::OK, &(member.discovery)())
}

async fn founding(State(member): State<DiscoverySources>) -> Response {
    json(StatusCode::OK, &(member.bootstrap_state)())
}

/// Handles `GET /health`. A Prophet member is healthy if it knows a leader.
async fn health(State(member): State<DiscoverySources>) -> Response {
    if (member.discovery)().leader.is_none() {
        let why = Alive { status: "unhealthy", error: "no leader of Prophet is known" };
        return json(StatusCode::SERVICE_UNAVAILABLE, &why);
    }
    json(StatusCode::OK, &Alive { status: "healthy", error: "" })
}
