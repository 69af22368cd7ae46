//! The HTTP endpoint through which a user's command injects and heals faults. See docs/testing/your-program.md.

use std::convert::Infallible;

use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::{Request, Response, body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};

use super::{cluster::ProcessCluster, listener};
use crate::orders::Orders;

/// Maximum size of a request body.
const BODY_BYTES_MAX: usize = 16 << 10;

/// An HTTP error status and its message.
type Refusal = (u16, String);

/// Starts the server, and returns its `host:port`.
pub async fn open(orders: Orders<ProcessCluster>) -> Result<String, String> {
    let (listener, address) = listener::bind_free_port().await?;
    listener::serve(listener, move |stream, _| {
        let orders = orders.clone();
        let service = service_fn(move |request| answer(orders.clone(), request));
        http1::Builder::new().serve_connection(TokioIo::new(stream), service)
    });
    Ok(address)
}

async fn answer(
    orders: Orders<ProcessCluster>,
    request: Request<Incoming>,
) -> Result<Response<Full<Bytes>>, Infallible> {
    let (status, body) = match obey(&orders, request).await {
        Ok(body) => (200, body),
        Err((status, why)) => (status, json!({ "error": why })),
    };
    let head = Response::builder().status(status).header("content-type", "application/json");
    Ok(head.body(Full::from(format!("{body}\n"))).expect("the head is valid"))
}

async fn obey(orders: &Orders<ProcessCluster>, request: Request<Incoming>) -> Result<Value, Refusal> {
    let (head, body) = request.into_parts();
    // Reject requests from browsers, because any web page open on this machine can reach loopback.
    if head.headers.contains_key("origin") {
        return Err((403, "a web page cannot order faults".into()));
    }
    let body = Limited::new(body, BODY_BYTES_MAX).collect().await;
    let body = body.map_err(|error| (400, format!("the body, of at most {BODY_BYTES_MAX} bytes: {error}")))?.to_bytes();
    let path = head.uri.path();
    if head.uri.query().is_some() || path != "/fault" && !body.is_empty() {
        return Err((400, "only /fault takes arguments, in its body".into()));
    }
    match (head.method.as_str(), path) {
        ("POST", "/fault") => match orders.inject(read_fault(&body).map_err(|why| (400, why))?).await {
            Ok(Ok(())) => Ok(json!({ "injected": true })),
            Ok(Err(why)) => Err((409, format!("the fault is skipped, since {why}"))),
            Err(why) => Err((400, why)),
        },
        ("POST", "/heal") => orders.heal().await.map(|()| json!({ "healed": true })).map_err(|why| (500, why)),
        ("GET", "/plan") => Ok(json!({ "over": orders.is_plan_over() })),
        _ => Err((404, "the routes are POST /fault, POST /heal and GET /plan".into())),
    }
}

/// Parses the fields of a fault from a request body, which holds either JSON or the fault's name.
fn read_fault(body: &[u8]) -> Result<toml::Table, String> {
    let text = matrixkv::text::read_normalized_text(body).map_err(|error| error.to_string())?;
    if text.trim_start().starts_with('{') {
        return serde_json::from_str(&text).map_err(|error| error.to_string());
    }
    Orders::<ProcessCluster>::parse(&text)
}
