//! The interface that an HTTP-based protocol implements.

use std::{future::pending, sync::Arc};

use axum_core::{extract::Request, response::Response};
use futures_util::future::BoxFuture;

use crate::error::Error;

/// The identity of a connection's client.
pub struct ConnectionPeer<'a> {
    /// The client's host address.
    pub address: &'a str,
    /// The common name in the client's TLS certificate. Only the etcd port sets and uses it.
    pub common_name: Option<String>,
}

/// Handles the HTTP requests of one connection.
pub trait Handler: Send + Sync + 'static {
    /// Returns the response to `request`.
    fn handle(&self, request: Request) -> impl Future<Output = Response> + Send;

    /// Returns the response that rejects `request` with `error` on a connection beyond the port's connection limits, or
    /// `None` if it is a health probe, which is served anyway.
    fn reject_unless_health_probe(&self, request: &Request, error: Error) -> Option<Response>;

    /// Returns whether an overloaded node should close the connection instead of responding with 503, given the first
    /// bytes of the request. Some clients retry only after a closed connection.
    fn closes_connection_on_overload(_head: &[u8]) -> bool {
        false
    }

    /// Returns whether `request` waits for other clients in order to acquire something, such as a lock. On HTTP/1 such
    /// a request is cancelled as soon as its client half-closes the connection, since that is indistinguishable from a
    /// disconnect.
    fn cancels_on_half_close(&self, _: &Request) -> bool {
        false
    }

    /// Resolves when the protocol wants the connection to be closed immediately.
    fn close_requested(&self) -> impl Future<Output = ()> + Send {
        pending()
    }
}

/// The dyn-compatible form of [`Handler`]. hyper is compiled once per handler type, so all handlers except that of the
/// HTTP API use this one.
pub trait DynHandler: Send + Sync + 'static {
    /// Returns the response to `request`.
    fn handle(self: Arc<Self>, request: Request) -> BoxFuture<'static, Response>;

    /// Rejects `request` unless it is a health probe. See [`Handler::reject_unless_health_probe`].
    fn reject_unless_health_probe(&self, request: &Request, error: Error) -> Option<Response>;

    /// Returns whether `request` is cancelled when its client half-closes. See [`Handler::cancels_on_half_close`].
    fn cancels_on_half_close(&self, _: &Request) -> bool {
        false
    }

    /// Resolves when the protocol wants the connection to be closed immediately.
    fn close_requested(&self) -> BoxFuture<'_, ()>;
}

/// Adapts a [`DynHandler`] to the [`Handler`] trait.
pub(super) struct ErasedHandler(pub Arc<dyn DynHandler>);

impl Handler for ErasedHandler {
    fn handle(&self, request: Request) -> impl Future<Output = Response> + Send {
        self.0.clone().handle(request)
    }

    fn reject_unless_health_probe(&self, request: &Request, error: Error) -> Option<Response> {
        self.0.reject_unless_health_probe(request, error)
    }

    fn cancels_on_half_close(&self, request: &Request) -> bool {
        self.0.cancels_on_half_close(request)
    }

    fn close_requested(&self) -> impl Future<Output = ()> + Send {
        self.0.close_requested()
    }
}
