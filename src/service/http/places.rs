//! Bounds the work of the routes whose answers grow with the data or with the cluster.

use axum::{
    Router as App,
    body::{Body, HttpBody},
    extract::Request,
    response::Response,
};
use http_body_util::BodyExt;

use super::{
    answers::plain_error, bodies::hold_with, budget::Budget, export, parse::ApiError, request::head::is_read,
    serve::Handler,
};
use crate::{
    config::Limits,
    env::{Env, within},
    front::{Front, Full},
};

/// Bytes that count for a view of the cluster while it is collected.
const VIEW_BYTES: usize = 32 << 10;

/// Consoles that are open at once. Each looks at the whole cluster every second.
const CONSOLES_MAX: usize = 64;

/// Cheap to clone.
#[derive(Clone)]
pub(super) struct Places {
    /// For the pages of scans and exports whose rows are being read.
    pages: Budget,
    /// Bytes for views, such as `/status`. Slow readers of values cannot take them from the monitoring.
    views: Budget,
    consoles: Budget,
}

impl Places {
    pub fn new(limits: &Limits) -> Places {
        Places {
            pages: Budget::new(limits.bodies_bytes_max() / export::BYTES_MAX as usize),
            views: Budget::new(limits.bodies_bytes_max() / 2),
            consoles: Budget::new(CONSOLES_MAX),
        }
    }

    /// The answer of `app`, or 503 if there is no place for the request.
    pub async fn answer<E: Env>(&self, front: &Front<E>, app: &App, mut request: Request) -> Response {
        // It counts for the address of its client, which the state of `app` does not know.
        request.extensions_mut().insert(front.clone());
        let answer = match request.uri().path() {
            "/scan" | "/export" => self.page(front, app, request).await,
            "/ui/events" => return self.console(app, request).await,
            "/watch" | "/delete-range" => return app.answer(request).await,
            // These need no token, and their answers are short or constant.
            "/" | "/health" | "/ready" | "/version" | "/openapi.json" => Ok(app.answer(request).await),
            path if path.starts_with("/ui") || !is_read(request.method()) => Ok(app.answer(request).await),
            _ => self.view(app, request).await,
        };
        answer.unwrap_or_else(|full| plain_error(&ApiError::overloaded("", &full)))
    }

    async fn page<E: Env>(&self, front: &Front<E>, app: &App, request: Request) -> Result<Response, Full> {
        let _place = within(&front.env, front.limits.request_deadline, self.pages.wait()).await.ok_or(Full)?;
        Ok(app.answer(request).await)
    }

    async fn view(&self, app: &App, request: Request) -> Result<Response, Full> {
        let collecting = self.views.take(VIEW_BYTES)?;
        let answer = app.answer(request).await;
        drop(collecting);
        if !answer.status().is_success() {
            return Ok(answer);
        }
        let taken = self.views.take(answer.body().size_hint().lower() as usize)?;
        hold_with(taken, answer).await
    }

    async fn console(&self, app: &App, request: Request) -> Response {
        let Ok(place) = self.consoles.take(1) else {
            return plain_error(&ApiError::overloaded("", &format!("{CONSOLES_MAX} consoles are open on this node")));
        };
        let keeping_place = move |frame| {
            let _place = &place;
            frame
        };
        app.answer(request).await.map(|body| Body::new(body.map_frame(keeping_place)))
    }
}
