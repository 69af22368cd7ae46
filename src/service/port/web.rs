//! Serves HTTP/1 and HTTP/2 on a port.

use std::{io, sync::Arc, time::Duration};

use axum::Router;

use super::{
    BrowserGuard, Port, PortOwner,
    connection::Connection,
    handler::{AnyHandler, Client, Erased, Handler},
    http1::Server,
    http2,
    protocol::Protocol,
};
use crate::{
    config::Config,
    env::{Env, Signal, within},
};

/// How long watchers get to receive their final events when the server stops.
const LAST_EVENTS: Duration = Duration::from_millis(500);

/// The first bytes of the HTTP/2 connection preface.
const HTTP2_BEGINNING: [u8; 4] = *b"PRI ";

impl<E: Env> Port<E> {
    /// Serves HTTP/1 until the node stops. `handler` creates the handler for each connection.
    pub async fn serve_http<H: Handler>(self, owner: &PortOwner, handler: impl Fn(Client<'_>) -> H) {
        let env = self.env.clone();
        let (server, mut streams) = Server::new(self.protocol, owner);
        self.serve(owner, |connection| {
            let handler = handler(Client { address: &connection.client, certified_name: None });
            server.clone().serve(connection, handler)
        })
        .await;
        drop(server);
        within(&env, LAST_EVENTS, streams.recv()).await;
    }

    /// Serves HTTP/1 with the same `routes` for all connections. The routes must be cheap, because they are also served
    /// beyond the connection limits.
    pub async fn serve_routes(self, owner: &PortOwner, routes: Router) {
        let routes: Arc<dyn AnyHandler> = Arc::new(routes);
        self.serve_http(owner, |_| Erased(routes.clone())).await;
    }

    /// Serves HTTP/2 to clients that send its preface, and HTTP/1 to all others, until the node stops.
    pub async fn serve_grpc(
        self,
        owner: &PortOwner,
        handler: impl Fn(Client<'_>) -> Arc<dyn AnyHandler> + Send + Sync + 'static,
    ) {
        let (server, _) = Server::new(self.protocol, owner);
        let handler = Arc::new(handler);
        self.serve(owner, |connection| serve_either(server.clone(), connection, handler.clone())).await;
    }
}

async fn serve_either<E: Env>(
    server: Arc<Server>,
    mut connection: Connection<E>,
    handler: Arc<impl Fn(Client<'_>) -> Arc<dyn AnyHandler>>,
) {
    let Connection { stream, env, ends, .. } = &mut connection;
    // Reading the first bytes also completes the TLS handshake, which makes the client's certificate available.
    let first = tokio::select! {
        biased;
        first = within(env, server.limits.header_timeout, stream.peek()) => first,
        () = ends.closing.raised() => None,
        () = ends.evicted() => None,
    };
    let Some(Ok(first)) = first else { return };
    let handler = handler(Client { address: &connection.client, certified_name: connection.stream.certified_name() });
    if first != HTTP2_BEGINNING {
        return server.serve(connection, Erased(handler)).await;
    }
    // Close a spare connection instead of serving HTTP/2 on it. A gRPC client would keep using it although it serves no
    // calls, whereas after a close it tries another node.
    if connection.ends.evicted.is_none() {
        let Connection { stream, env, ends, .. } = connection;
        let progress = stream.progress().clone();
        let spawn = Arc::new(move |call| env.spawn("etcd call", call));
        http2::serve(Box::new(stream), progress, handler, spawn, &server.limits, ends.closing).await;
    }
}

/// Opens a port for a tool, such as the fault injection hook. The returned future serves `routes` until `stop` is
/// raised.
pub async fn serve_tool<E: Env>(
    env: &E,
    address: &str,
    routes: Router,
    config: &Config,
    stop: Signal,
) -> io::Result<impl Future<Output = ()> + Send + use<E>> {
    let port = Port::open(env, Protocol::Tool, address).await?;
    let owner = PortOwner {
        limits: config.limits.clone(),
        status: Arc::default(),
        metrics: Arc::default(),
        browsers: BrowserGuard::new(config, None),
        stop,
    };
    Ok(async move { port.serve_routes(&owner, routes).await })
}
