//! A proxy in front of a node's port for clients, which loses answers and holds bytes back.

#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "real sockets at the edge")]

use std::{
    future::pending,
    io,
    net::Ipv4Addr,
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

/// A listener at a free port of loopback, and its `host:port`.
pub async fn listen() -> Result<(TcpListener, String), String> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await;
    let with_address = listener.and_then(|listener| listener.local_addr().map(|own| (listener, own.to_string())));
    with_address.map_err(|error| format!("cannot listen on {}: {error}", Ipv4Addr::LOCALHOST))
}

/// Opens a proxy for `address`, and gives its own one.
pub async fn open(cluster: &ProcessCluster, address: String) -> Result<String, String> {
    let (listener, own) = listen().await?;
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
    Ok(own)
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
