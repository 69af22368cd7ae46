//! A proxy on the default Redis port, so that `redis-cli` needs no flag. A node has only one Redis port, so the demo
//! itself listens here and forwards each connection to a node.

use std::io;

use tokio::net::{TcpListener, TcpStream};

use super::{NODE_COUNT, POLL_INTERVAL, redis_port_of};

const DEFAULT_PORT: u16 = 6379;

/// Starts the proxy, which runs until the demo exits. Returns false if the port is in use.
pub(super) async fn start_proxy() -> bool {
    let Ok(listener) = TcpListener::bind(("127.0.0.1", DEFAULT_PORT)).await else { return false };
    tokio::spawn(async move {
        loop {
            match listener.accept().await {
                Ok((client, _)) => drop(tokio::spawn(proxy(client))),
                // Back off: file descriptors may be exhausted until a client disconnects.
                Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    });
    true
}

/// Proxies `client` to the first running node. On an error, the client's connection is closed.
async fn proxy(mut client: TcpStream) -> io::Result<()> {
    for number in 0..NODE_COUNT {
        let Ok(mut node) = TcpStream::connect(("127.0.0.1", redis_port_of(number))).await else { continue };
        client.set_nodelay(true)?;
        node.set_nodelay(true)?;
        return tokio::io::copy_bidirectional(&mut client, &mut node).await.map(drop);
    }
    Ok(())
}
