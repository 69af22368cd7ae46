//! Admission control for routes whose responses grow with the amount of data or the size of the cluster.

use axum_core::{body::Body, extract::Request, response::Response};
use http_body_util::BodyExt;
use hyper::body::Body as _;
use matrixkv_env::within;
use matrixkv_node::{
    budget::{PermitPool, PoolExhausted},
    error::{Cause, Error},
    gateway::Gateway,
};

use super::{
    bodies::attach_reservation_to_response, error::ApiError, request::head::is_read_only_method,
    responses::error_response,
};

/// Bytes reserved for a cluster status response while it is being collected and its real size is unknown.
const STATUS_RESPONSE_RESERVED_BYTES: usize = 32 << 10;

/// Passes `request` to `call` under the limits of its route. Returns 503 if the route's pool is exhausted.
pub(super) async fn call_with_limits<F: Future<Output = Response>>(
    gateway: &Gateway,
    request: Request,
    call: impl FnOnce(Request) -> F,
) -> Response {
    let response = match request.uri().path() {
        "/scan" | "/export" | "/keyspaces/read" => serve_with_page_permit(gateway, call(request)).await,
        "/ui/events" => {
            return serve_with_console_permit(&gateway.resource_pools.console_stream_permits, call(request)).await;
        }
        "/watch" | "/delete-range" => return call(request).await,
        // Serve these routes without limits. They need no token, and their responses are short or constant.
        "/" | "/health" | "/ready" | "/version" | "/openapi.json" => Ok(call(request).await),
        path if path.starts_with("/ui") || !is_read_only_method(request.method()) => Ok(call(request).await),
        _ => serve_cluster_status(&gateway.resource_pools.status_response_bytes, call(request)).await,
    };
    response.unwrap_or_else(|full| error_response(&ApiError::for_key("", full)))
}

/// Serves one page of a scan or export, after waiting up to the request deadline for a page permit.
async fn serve_with_page_permit(
    gateway: &Gateway,
    handler: impl Future<Output = Response>,
) -> Result<Response, PoolExhausted> {
    let _permit =
        within(&gateway.env, gateway.limits.request_deadline, gateway.resource_pools.page_read_permits.reserve(1))
            .await
            .ok_or(PoolExhausted)?;
    Ok(handler.await)
}

/// Serves a cluster status request, and charges the response to `pool` until the client has read it.
async fn serve_cluster_status(
    pool: &PermitPool,
    handler: impl Future<Output = Response>,
) -> Result<Response, PoolExhausted> {
    let collecting = pool.try_reserve_capped(STATUS_RESPONSE_RESERVED_BYTES)?;
    let response = handler.await;
    drop(collecting);
    if !response.status().is_success() {
        return Ok(response);
    }
    let reservation = pool.try_reserve_capped(response.body().size_hint().lower() as usize)?;
    attach_reservation_to_response(reservation, response).await
}

/// Serves the web console's event stream, which holds a permit from `consoles` for as long as it is open.
async fn serve_with_console_permit(consoles: &PermitPool, handler: impl Future<Output = Response>) -> Response {
    let Ok(permit) = consoles.try_reserve(1) else {
        let reason = format!("{} consoles are open on this node", consoles.size());
        return error_response(&Error::new(Cause::Overloaded, reason).into());
    };
    let hold_permit = move |frame| {
        let _permit = &permit;
        frame
    };
    handler.await.map(|body| Body::new(body.map_frame(hold_permit)))
}
