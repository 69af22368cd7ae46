//! Accepts the connections of the proxies and of the control endpoint.

#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "real sockets at the edge")]

use std::{net::Ipv4Addr, time::Duration};

use tokio::net::{TcpListener, TcpStream};

/// The pause after a connection could not be accepted.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(10);

/// Binds a free loopback port, and returns the listener and its `host:port`.
pub async fn bind_free_port() -> Result<(TcpListener, String), String> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await;
    let with_address = listener.and_then(|listener| listener.local_addr().map(|own| (listener, own.to_string())));
    with_address.map_err(|error| format!("cannot listen on {}: {error}", Ipv4Addr::LOCALHOST))
}

/// Spawns a task for each connection that arrives at `listener`, until the run ends. `handle` gets the stream and its
/// source port. Its result is ignored, because the peer sees an error as a closed connection.
pub fn serve<F>(listener: TcpListener, mut handle: impl FnMut(TcpStream, u16) -> F + Send + 'static)
where
    F: Future<Output: Send> + Send + 'static,
{
    tokio::spawn(async move {
        loop {
            match listener.accept().await {
                Ok((stream, source)) => drop(tokio::spawn(handle(stream, source.port()))),
                Err(_) => tokio::time::sleep(ACCEPT_RETRY_DELAY).await,
            }
        }
    });
}
