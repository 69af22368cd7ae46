//! A proxy in front of a node's port for clients, which loses answers and holds bytes back.

#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "real sockets at the edge")]

use std::{
    future::pending,
    io,
    net::{Ipv4Addr, SocketAddr},
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use matrixkv::types::Rng;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};

use super::cluster::ProcessCluster;
use crate::{cluster::Cluster, knobs::seeded_rng};

/// How often a connection looks whether it is still cut.
const GLANCE: Duration = Duration::from_millis(10);

/// Bytes that travel together at most.
const CHUNK_BYTES: usize = 16 << 10;

/// The host at which a node listens for clients of Redis and etcd behind its proxy.
const BEHIND: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);

/// A listener at a free port of loopback, and its `host:port`.
pub async fn listen() -> Result<(TcpListener, String), String> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await;
    let with_address = listener.and_then(|listener| listener.local_addr().map(|own| (listener, own.to_string())));
    with_address.map_err(|error| format!("cannot listen on {}: {error}", Ipv4Addr::LOCALHOST))
}

/// Opens a proxy for the HTTP port of `node`, and gives its address. No answer names an HTTP address: a route hint has
/// only the number of a store.
pub async fn open_http(cluster: &ProcessCluster, node: usize) -> Result<String, String> {
    let (listener, own) = listen().await?;
    serve(cluster, listener, cluster.http_address(node));
    Ok(own)
}

/// Opens a proxy at `own` for the protocol with this `section` of the configuration, and gives that address. `node` has
/// not started yet.
///
/// A node names its Redis address in `SENTINEL`, its port in `INFO`, and its etcd address in the list of members, and
/// clients connect to those. So the proxy takes the node's address, and the node moves to that port of another host.
pub async fn open_advertised(
    cluster: &ProcessCluster,
    node: usize,
    section: &str,
    own: String,
) -> Result<String, String> {
    let listener = TcpListener::bind(&own).await.map_err(|error| format!("cannot listen on {own}: {error}"))?;
    let port = listener.local_addr().expect("the listener is bound").port();
    let behind = SocketAddr::from((BEHIND, port)).to_string();
    let path = cluster.places().config(node);
    let named = |error: io::Error| format!("{}: {error}", path.display());
    let text = std::fs::read_to_string(&path).map_err(named)?;
    let mut config: toml::Table = text.parse().expect("the simulator has written TOML");
    let keys = [("addr", &behind), ("advertise-addr", &own)];
    let keys: toml::Table = keys.into_iter().map(|(key, value)| (key.to_owned(), value.as_str().into())).collect();
    config.insert(section.into(), keys.into());
    std::fs::write(&path, config.to_string()).map_err(named)?;
    serve(cluster, listener, behind);
    Ok(own)
}

/// Leads the connections that arrive at `listener` to `address`.
fn serve(cluster: &ProcessCluster, listener: TcpListener, address: String) {
    let (serving, mut rng) = (cluster.clone(), seeded_rng(cluster.seed(), &address));
    cluster.run(async move {
        loop {
            let Ok((client, _)) = listener.accept().await else {
                serving.sleep(GLANCE).await;
                continue;
            };
            // The client learns of an error by the end of its connection.
            drop(tokio::spawn(carry(serving.clone(), client, address.clone(), rng.fork())));
        }
    });
}

async fn carry(cluster: ProcessCluster, mut client: TcpStream, address: String, mut rng: Rng) -> io::Result<()> {
    let mut node = TcpStream::connect(address).await?;
    client.set_nodelay(true)?;
    node.set_nodelay(true)?;
    let ((mut from_client, mut to_client), (mut from_node, mut to_node)) = (client.split(), node.split());
    let is_asked = AtomicBool::new(false);
    let requests = async {
        let mut bytes = vec![0; CHUNK_BYTES];
        loop {
            let read = from_client.read(&mut bytes).await?;
            wait_while_cut(&cluster).await;
            if read == 0 {
                to_node.shutdown().await?;
                // Answers may still come.
                return pending().await;
            }
            is_asked.store(true, Ordering::Relaxed);
            to_node.write_all(&bytes[..read]).await?;
        }
    };
    let answers = async {
        let mut bytes = vec![0; CHUNK_BYTES];
        loop {
            let read = from_node.read(&mut bytes).await?;
            wait_while_cut(&cluster).await;
            let loss = cluster.client_links().as_ref().map_or(0.0, |links| links.loss());
            if read == 0 || is_asked.swap(false, Ordering::Relaxed) && rng.chance(loss) {
                return Ok(());
            }
            to_client.write_all(&bytes[..read]).await?;
        }
    };
    tokio::select! {
        end = requests => end,
        end = answers => end,
    }
}

async fn wait_while_cut(cluster: &ProcessCluster) {
    while cluster.client_links().as_ref().is_some_and(|links| !links.cuts.is_empty()) {
        cluster.sleep(GLANCE).await;
    }
}
