//! Prophet's client URL: its members and leader, as JSON over HTTP.

use axum::{Router as App, extract::State, http::StatusCode, response::Response};
use tokio::sync::watch;

use super::{
    answers::json,
    routing::{routes, unknown_path},
};
use crate::{api::status::Alive, router::Discovery};

/// `GET /members` and `GET /health`.
pub fn discovery(source: watch::Receiver<Discovery>) -> App {
    let app = routes! {
        "Prophet's URL serves", watch::Receiver<Discovery>,
        "/members": GET members;
        "/health": GET health;
    };
    app.fallback(unknown_path).with_state(source)
}

async fn members(State(source): State<watch::Receiver<Discovery>>) -> Response {
    json(StatusCode::OK, &*source.borrow())
}

/// A member is healthy if it knows a leader.
async fn health(State(source): State<watch::Receiver<Discovery>>) -> Response {
    if source.borrow().leader.is_none() {
        let why = Alive { status: "unhealthy", error: "no leader of Prophet is known" };
        return json(StatusCode::SERVICE_UNAVAILABLE, &why);
    }
    json(StatusCode::OK, &Alive { status: "healthy", error: "" })
}
