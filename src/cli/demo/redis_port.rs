//! The usual port of Redis, at which `redis-cli` needs no flag. A node has only one port for Redis, so the demo itself
//! listens here, and passes each connection on to a node.

use std::io;

use tokio::net::{TcpListener, TcpStream};

use super::{NODES, POLL, redis_port_of};

const USUAL_PORT: u16 = 6379;

/// Serves the port until the demo ends. False if it is in use.
pub(super) async fn open() -> bool {
    let Ok(listener) = TcpListener::bind(("127.0.0.1", USUAL_PORT)).await else { return false };
    tokio::spawn(async move {
        loop {
            match listener.accept().await {
                Ok((client, _)) => drop(tokio::spawn(pass_on(client))),
                // The file descriptors may be used up until a client leaves.
                Err(_) => tokio::time::sleep(POLL).await,
            }
        }
    });
    true
}

/// Connects `client` to the first node that runs. After an error the client finds its connection closed.
async fn pass_on(mut client: TcpStream) -> io::Result<()> {
    for number in 0..NODES {
        let Ok(mut node) = TcpStream::connect(("127.0.0.1", redis_port_of(number))).await else { continue };
        client.set_nodelay(true)?;
        node.set_nodelay(true)?;
        return tokio::io::copy_bidirectional(&mut client, &mut node).await.map(drop);
    }
    Ok(())
}
