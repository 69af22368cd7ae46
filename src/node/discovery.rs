//! The HTTP server at Prophet's client URL. Other nodes find Prophet's members and leader there, and learn whether this
//! node has a cluster yet.

use std::{future::pending, sync::Arc};

use axum_core::{body::Body, extract::Request, response::Response};
use futures_util::future::BoxFuture;
use http::{HeaderValue, Method, StatusCode, header};
use matrixkv_base::probe::probe;
use matrixkv_client::api::{ErrorCode, keys::Written, status::Alive};
use serde::Serialize;

use crate::{
    error::Error,
    port::DynHandler,
    router::{BootstrapStatus, DiscoveredMembers},
};

/// Serves `GET /members`, `GET /founding` and `GET /health`.
pub(crate) struct DiscoveryHandler {
    /// Returns Prophet's current members and leader.
    pub members: Box<dyn Fn() -> DiscoveredMembers + Send + Sync>,
    /// Returns this node's progress in bootstrapping or joining a cluster.
    pub bootstrap_status: Box<dyn Fn() -> BootstrapStatus + Send + Sync>,
}

impl DiscoveryHandler {
    fn respond(&self, request: &Request) -> Response {
        let method = request.method();
        let path = request.uri().path();
        let is_read = method == Method::GET || method == Method::HEAD;
        match path {
            "/members" if is_read => {
                probe!(Protocols, "Prophet's URL serves GET /members");
                json_response(StatusCode::OK, &(self.members)())
            }
            "/founding" if is_read => {
                probe!(Protocols, "Prophet's URL serves GET /founding");
                json_response(StatusCode::OK, &(self.bootstrap_status)())
            }
            "/health" if is_read => self.health_response(),
            "/members" | "/founding" | "/health" => {
                let reason = format!("{method} {path}: this path takes GET");
                let mut response = refuse(StatusCode::METHOD_NOT_ALLOWED, ErrorCode::Unsupported, &reason);
                response.headers_mut().insert(header::ALLOW, HeaderValue::from_static("GET, HEAD"));
                response
            }
            _ => refuse(StatusCode::NOT_FOUND, ErrorCode::NotFound, &format!("there is no path {path}")),
        }
    }

    /// A member of Prophet is healthy if it knows a leader.
    fn health_response(&self) -> Response {
        if (self.members)().leader.is_none() {
            let alive = Alive { status: "unhealthy", error: "no leader of Prophet is known" };
            return json_response(StatusCode::SERVICE_UNAVAILABLE, &alive);
        }
        probe!(Protocols, "Prophet's URL serves GET /health");
        json_response(StatusCode::OK, &Alive { status: "healthy", error: "" })
    }
}

impl DynHandler for DiscoveryHandler {
    fn handle(self: Arc<Self>, request: Request) -> BoxFuture<'static, Response> {
        Box::pin(async move { self.respond(&request) })
    }

    /// Never rejects a request. All routes of the discovery port are cheap, so they are served even on a connection
    /// beyond the port's connection limit.
    fn reject_unless_health_probe(&self, _: &Request, _: Error) -> Option<Response> {
        None
    }

    fn close_requested(&self) -> BoxFuture<'_, ()> {
        Box::pin(pending())
    }
}

fn refuse(status: StatusCode, code: ErrorCode, reason: &str) -> Response {
    json_response(status, &Written { key: "", error: reason, code: Some(code), next_number: None })
}

fn json_response(status: StatusCode, body: &impl Serialize) -> Response {
    let mut response = Response::new(Body::from(serde_json::to_vec(body).expect("our responses are JSON")));
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}
