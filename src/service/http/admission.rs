//! Admission control for routes whose responses grow with the amount of data or the size of the cluster.

use axum::{
    Router as App,
    body::{Body, HttpBody},
    extract::Request,
    response::Response,
};
use http_body_util::BodyExt;
use hyper::service::Service;
use hyper_util::service::TowerToHyperService;

use super::{answers::plain_error, bodies::hold_with, error::ApiError, request::head::is_read};
use crate::{
    budget::{Full, Pool},
    env::{Env, within},
    error::{Cause, Error},
    front::Front,
};

/// Bytes reserved for a cluster status response while it is being collected and its real size is unknown.
const VIEW_BYTES: usize = 32 << 10;

/// Passes `request` to `app` under the limits of its route. Returns 503 if the route's pool is exhausted.
pub(super) async fn answer<E: Env>(front: &Front<E>, app: &App, mut request: Request) -> Response {
    // Attach this connection's gateway, so that the request is attributed to the client's address. The gateway in the
    // state of `app` is shared by all connections and has no address.
    request.extensions_mut().insert(front.clone());
    let answer = match request.uri().path() {
        "/scan" | "/export" => page(front, app, request).await,
        "/ui/events" => return console(&front.budget.consoles, app, request).await,
        "/watch" | "/delete-range" => return call(app, request).await,
        // These routes need no token, and their responses are short or constant.
        "/" | "/health" | "/ready" | "/version" | "/openapi.json" => Ok(call(app, request).await),
        path if path.starts_with("/ui") || !is_read(request.method()) => Ok(call(app, request).await),
        _ => view(&front.budget.views, app, request).await,
    };
    answer.unwrap_or_else(|full| plain_error(&ApiError::of("", full)))
}

/// Serves one page of a scan or export, after waiting up to the request deadline for a page permit.
async fn page<E: Env>(front: &Front<E>, app: &App, request: Request) -> Result<Response, Full> {
    let _place = within(&front.env, front.limits.request_deadline, front.budget.pages.wait_for(1)).await.ok_or(Full)?;
    Ok(call(app, request).await)
}

/// Serves a cluster status request, and charges the response to `views` until the client has read it.
async fn view(views: &Pool, app: &App, request: Request) -> Result<Response, Full> {
    let collecting = views.take_or_all(VIEW_BYTES)?;
    let answer = call(app, request).await;
    drop(collecting);
    if !answer.status().is_success() {
        return Ok(answer);
    }
    let taken = views.take_or_all(answer.body().size_hint().lower() as usize)?;
    hold_with(taken, answer).await
}

/// Serves the web console's event stream, which holds a permit from `consoles` for as long as it is open.
async fn console(consoles: &Pool, app: &App, request: Request) -> Response {
    let Ok(place) = consoles.take(1) else {
        let why = format!("{} consoles are open on this node", consoles.size());
        return plain_error(&Error::new(Cause::Overloaded, why).into());
    };
    let keeping_place = move |frame| {
        let _place = &place;
        frame
    };
    call(app, request).await.map(|body| Body::new(body.map_frame(keeping_place)))
}

async fn call(app: &App, request: Request) -> Response {
    let Ok(answer) = TowerToHyperService::new(app.clone()).call(request).await;
    answer
}
