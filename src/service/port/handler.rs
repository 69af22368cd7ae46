//! The interface of a protocol on HTTP.

use std::{future::pending, sync::Arc};

use axum::{Router, extract::Request, response::Response};
use futures_util::{FutureExt, future::BoxFuture};
use hyper::service::Service;
use hyper_util::service::TowerToHyperService;

use crate::error::Error;

/// The client of a connection.
pub(crate) struct Client<'a> {
    /// Its host.
    pub address: &'a str,
    /// The common name in its certificate. Only etcd's port reads it.
    pub certified_name: Option<String>,
}

/// Answers the requests of one connection.
pub(crate) trait Handler: Send + Sync + 'static {
    /// The answer to `request`.
    fn answer(&self, request: Request) -> impl Future<Output = Response> + Send;

    /// The refusal of `request` on a connection beyond the limits; `None` for a probe, which is served there.
    fn refuse_unless_probe(&self, request: &Request, error: Error) -> Option<Response>;

    /// Whether a client whose head begins with these bytes tries again after a closed connection, but not after a 503.
    fn prefers_close(_head: &[u8]) -> bool {
        false
    }

    /// Whether `request` waits for other clients, and takes something for its own. On HTTP/1 it then ends as soon as its
    /// client closes its side, since a client that has gone looks the same.
    fn needs_listener(&self, _: &Request) -> bool {
        false
    }

    /// Resolves when the protocol wants the connection closed at once.
    fn given_up(&self) -> impl Future<Output = ()> + Send {
        pending()
    }
}

/// A handler behind a pointer. hyper is compiled for each type of handler, so all but that of the API share this one.
pub(crate) trait AnyHandler: Send + Sync + 'static {
    /// See [`Handler::answer`].
    fn answer(self: Arc<Self>, request: Request) -> BoxFuture<'static, Response>;

    /// See [`Handler::refuse_unless_probe`].
    fn refuse_unless_probe(&self, request: &Request, error: Error) -> Option<Response>;

    /// See [`Handler::needs_listener`].
    fn needs_listener(&self, _: &Request) -> bool {
        false
    }

    /// See [`Handler::given_up`].
    fn given_up(&self) -> BoxFuture<'_, ()>;
}

/// An [`AnyHandler`] as a [`Handler`].
pub(super) struct Erased(pub Arc<dyn AnyHandler>);

impl Handler for Erased {
    fn answer(&self, request: Request) -> impl Future<Output = Response> + Send {
        self.0.clone().answer(request)
    }

    fn refuse_unless_probe(&self, request: &Request, error: Error) -> Option<Response> {
        self.0.refuse_unless_probe(request, error)
    }

    fn needs_listener(&self, request: &Request) -> bool {
        self.0.needs_listener(request)
    }

    fn given_up(&self) -> impl Future<Output = ()> + Send {
        self.0.given_up()
    }
}

/// The routes of a tool's port. All of them are cheap, so all count as probes.
impl AnyHandler for Router {
    fn answer(self: Arc<Self>, request: Request) -> BoxFuture<'static, Response> {
        TowerToHyperService::new(Router::clone(&self)).call(request).map(|Ok(answer)| answer).boxed()
    }

    fn refuse_unless_probe(&self, _: &Request, _: Error) -> Option<Response> {
        None
    }

    fn given_up(&self) -> BoxFuture<'_, ()> {
        pending().boxed()
    }
}
