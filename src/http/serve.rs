//! Serves HTTP/1.1 over the Env's streams.

use std::{convert::Infallible, pin::pin};

use axum::{Router, body::Body, extract::Request, response::Response};
use futures_util::future::{Either, FutureExt, select};
use hyper::{
    body::Incoming,
    server::conn::http1,
    service::{Service, service_fn},
};
use hyper_util::{rt::TokioIo, service::TowerToHyperService};

use super::timer::EnvTimer;
use crate::{
    config::Limits,
    env::{Env, Signal},
    front::accept,
};

/// hyper takes no smaller buffer.
const BUFFER_MIN: usize = 8192;

/// Answers the requests of a port.
pub trait Handler: Clone + Send + Sync + 'static {
    /// The handler for a connection from this address.
    fn for_client(&self, _address: &str) -> Self {
        self.clone()
    }

    /// The answer to `request`.
    fn answer(&self, request: Request) -> impl Future<Output = Response> + Send;
}

impl Handler for Router {
    async fn answer(&self, request: Request) -> Response {
        let Ok(answer) = TowerToHyperService::new(self.clone()).call(request).await;
        answer
    }
}

/// Serves `app` until `stop` is raised, then answers the requests in flight.
pub async fn serve<E: Env>(env: E, listener: E::Listener, app: impl Handler, limits: Limits, stop: Signal) {
    let connection =
        |stream, from: &str| connection(env.clone(), stream, app.for_client(from), limits.clone(), stop.clone());
    accept(env.clone(), listener, limits.clone(), stop.clone(), connection).await;
}

async fn connection<E: Env>(env: E, stream: E::Stream, app: impl Handler, limits: Limits, stop: Signal) {
    let service = service_fn(|request: Request<Incoming>| app.answer(request.map(Body::new)).map(Ok::<_, Infallible>));
    let connection = http1::Builder::new()
        .timer(EnvTimer(env))
        .header_read_timeout(limits.header_timeout)
        .max_headers(limits.headers_max)
        .max_buf_size(limits.header_bytes_max.max(BUFFER_MIN))
        // The header `date` would need a wall clock.
        .auto_date_header(false)
        .serve_connection(TokioIo::new(stream), service);
    let mut connection = pin!(connection);
    let ended = match select(connection.as_mut(), pin!(stop.raised())).await {
        Either::Left((ended, _)) => ended,
        Either::Right(_) => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    if let Err(error) = ended {
        tracing::debug!(%error, "an HTTP connection ended early");
    }
}
