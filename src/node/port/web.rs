//! Serves HTTP/1 and HTTP/2 on a port.

use std::{sync::Arc, time::Duration};

use matrixkv_env::within;

use super::{
    Port, PortContext,
    connection::Connection,
    handler::{ConnectionPeer, DynHandler, ErasedHandler, Handler},
    http1::Http1Server,
    http2,
};

/// How long watchers get to receive their final events when the server stops.
const FINAL_WATCH_EVENTS_TIMEOUT: Duration = Duration::from_millis(500);

/// The first bytes of the HTTP/2 connection preface.
const HTTP2_PREFACE_PREFIX: [u8; 4] = *b"PRI ";

impl Port {
    /// Serves HTTP/1 until the node stops. `handler` creates the handler for each connection.
    pub async fn serve_http<H: Handler>(self, context: &PortContext, handler: impl Fn(ConnectionPeer<'_>) -> H) {
        let env = self.env.clone();
        let (server, mut streams) = Http1Server::new(self.port_type, context);
        self.serve(context, |connection| {
            let handler = handler(ConnectionPeer { address: &connection.client_host, common_name: None });
            server.clone().serve(connection, handler)
        })
        .await;
        drop(server);
        within(&env, FINAL_WATCH_EVENTS_TIMEOUT, streams.recv()).await;
    }

    /// Serves HTTP/1 with the same `routes` for all connections. The routes must be cheap, because they are served even
    /// on connections that exceed the port's connection limits.
    pub async fn serve_routes(self, context: &PortContext, routes: Arc<dyn DynHandler>) {
        self.serve_http(context, |_| ErasedHandler(routes.clone())).await;
    }

    /// Serves HTTP/2 to clients that send its preface, and HTTP/1 to all others, until the node stops.
    pub async fn serve_grpc(
        self,
        context: &PortContext,
        handler: impl Fn(ConnectionPeer<'_>) -> Arc<dyn DynHandler> + Send + Sync + 'static,
    ) {
        let (server, _) = Http1Server::new(self.port_type, context);
        let handler = Arc::new(handler);
        self.serve(context, |connection| serve_http1_or_http2(server.clone(), connection, handler.clone())).await;
    }
}

async fn serve_http1_or_http2(
    server: Arc<Http1Server>,
    mut connection: Connection,
    handler: Arc<impl Fn(ConnectionPeer<'_>) -> Arc<dyn DynHandler>>,
) {
    let Connection { stream, env, signals, .. } = &mut connection;
    // Reading the first bytes also completes the TLS handshake, which makes the client's certificate available.
    let first = tokio::select! {
        biased;
        first = within(env, server.limits.header_timeout, stream.peek()) => first,
        () = signals.closing.raised() => None,
        () = signals.evicted() => None,
    };
    let Some(Ok(first)) = first else { return };
    let handler =
        handler(ConnectionPeer { address: &connection.client_host, common_name: connection.stream.peer_common_name() });
    if first != HTTP2_PREFACE_PREFIX {
        return server.serve(connection, ErasedHandler(handler)).await;
    }
    // Serve HTTP/2 only on connections within the limits. A connection that was accepted beyond the limits is meant for
    // health probes, so close it instead. If it stayed open, a gRPC client would keep using it although no call is
    // served, whereas after a close the client tries another node.
    if connection.signals.evicted.is_none() {
        let Connection { stream, env, signals, .. } = connection;
        let progress = stream.progress().clone();
        let spawn = Arc::new(move |call| env.spawn("etcd call", call));
        http2::serve(Box::new(stream), progress, handler, spawn, &server.limits, signals.closing).await;
    }
}
