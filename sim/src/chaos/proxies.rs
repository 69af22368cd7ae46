//! Proxies on loopback through which the nodes reach each other. They cut, reset and delay connections without the
//! nodes' cooperation, and imitate TCP:
//!
//! - A cut holds back the bytes of one direction, and they arrive after it, as TCP would retransmit them.
//! - A connection breaks once either direction has been cut for [`ACK_TIMEOUT`], since acknowledgements travel in the
//!   opposite direction.
//! - A new connection does not reach its node while either direction is cut, and is closed after [`CONNECT_TIMEOUT`].
//! - A connection to a dead node opens, and closes at once. That is enough for MatrixKV's fast failover, which treats a
//!   connection that closes during the handshake like one that is refused.

#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "real sockets at the edge")]

use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv4Addr,
    sync::Mutex,
    time::Duration,
};

use matrixkv::types::Rng;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{
        TcpListener, TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
    sync::{mpsc, watch},
    task::{AbortHandle, spawn_blocking},
    time::{Instant, sleep_until, timeout},
};

use super::{cluster::ProcessCluster, dialler, listener};
use crate::{cluster::Cluster, record::lock};

/// How long a connection survives a cut. MatrixKV tells the kernel to wait this long for an acknowledgement.
const ACK_TIMEOUT: Duration = Duration::from_secs(6);

/// How long a new connection waits for a cut to be mended.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Name of the counter of connections that were traced to another node, and so are subject to cuts and delays.
const CONNECTIONS: &str = "connections between nodes";

/// Maximum number of bytes forwarded per read.
const CHUNK_BYTES: usize = 64 << 10;

/// Maximum number of chunks in flight in one direction of a connection. Beyond that the sender has to wait.
const CHUNKS_MAX: usize = 64;

/// A sending node and a receiving node.
type Direction = (usize, usize);

/// The connections between nodes, and the faults that act on them.
#[derive(Default)]
pub struct Proxies {
    connections: Mutex<Vec<(Direction, AbortHandle)>>,
    cuts: watch::Sender<BTreeSet<Direction>>,
    /// The minimum and maximum latency of each delayed direction.
    latencies: Mutex<BTreeMap<Direction, (Duration, Duration)>>,
}

impl Proxies {
    /// Cuts or mends one direction. Returns whether its state changed.
    pub fn set_cut(&self, direction: Direction, is_cut: bool) -> bool {
        self.cuts.send_if_modified(|cuts| if is_cut { cuts.insert(direction) } else { cuts.remove(&direction) })
    }

    /// Ends all cuts and delays. Returns the directions that were cut.
    pub fn mend_all(&self) -> BTreeSet<Direction> {
        self.set_latencies(BTreeMap::new());
        self.cuts.send_replace(BTreeSet::new())
    }

    /// Replaces the minimum and maximum latency of all directions.
    pub fn set_latencies(&self, latencies: BTreeMap<Direction, (Duration, Duration)>) {
        *lock(&self.latencies) = latencies;
    }

    /// Breaks all connections between two nodes.
    pub fn reset(&self, a: usize, b: usize) {
        let mut connections = lock(&self.connections);
        for (_, task) in connections.extract_if(.., |(direction, _)| [(a, b), (b, a)].contains(direction)) {
            task.abort();
        }
    }

    fn add(&self, direction: Direction, task: AbortHandle) {
        let mut connections = lock(&self.connections);
        connections.retain(|(_, task)| !task.is_finished());
        connections.push((direction, task));
    }

    /// Returns whether any direction from or to `node` is cut.
    fn has_cut_at(&self, node: usize) -> bool {
        self.cuts.borrow().iter().any(|(from, to)| *from == node || *to == node)
    }

    /// Waits until one of `directions` is cut.
    async fn wait_until_cut(&self, directions: &[Direction]) {
        // This cannot fail, since `self` has the sender.
        let _ = self.cuts.subscribe().wait_for(|cuts| directions.iter().any(|one| cuts.contains(one))).await;
    }

    /// Waits until none of `directions` is cut.
    async fn wait_until_mended(&self, directions: &[Direction]) {
        let _ = self.cuts.subscribe().wait_for(|cuts| !directions.iter().any(|one| cuts.contains(one))).await;
    }

    /// Waits until at least one direction of `link` has been cut continuously for [`ACK_TIMEOUT`].
    async fn wait_until_timed_out(&self, link: &[Direction]) {
        loop {
            self.wait_until_cut(link).await;
            if timeout(ACK_TIMEOUT, self.wait_until_mended(link)).await.is_err() {
                return;
            }
        }
    }
}

/// Returns whether any proxy has traced a connection to another node. If not, no cut has had any effect.
pub fn saw_a_node(cluster: &ProcessCluster) -> bool {
    cluster.record().counters().get(CONNECTIONS) > 0
}

/// Opens a proxy at `proxy_port` that forwards to `node_port`, where `node` listens.
pub async fn open(cluster: &ProcessCluster, node: usize, proxy_port: u16, node_port: u16) -> Result<(), String> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, proxy_port)).await;
    let listener = listener.map_err(|error| format!("cannot listen on port {proxy_port}: {error}"))?;
    let proxy = Proxy { cluster: cluster.clone(), node, proxy_port, node_port };
    listener::serve(listener, move |stream, source_port| admit(proxy.clone(), stream, source_port));
    Ok(())
}

/// The proxy of one port of a node.
#[derive(Clone)]
struct Proxy {
    cluster: ProcessCluster,
    node: usize,
    proxy_port: u16,
    node_port: u16,
}

/// Connects `stream`, which comes from `source_port`, to the node. Returns `None`, and thereby closes the stream, if
/// the node is dead or stays cut off.
async fn admit(proxy: Proxy, stream: TcpStream, source_port: u16) -> Option<()> {
    let Proxy { cluster, node, proxy_port, node_port } = proxy;
    let address = (Ipv4Addr::LOCALHOST, node_port);
    // Connect before the slow search for the dialling node, so that a dead node is detected at once. A cut must hide
    // that the node is dead, so if there is one, identify the dialling node first.
    let early = if cluster.proxies().has_cut_at(node) { None } else { Some(TcpStream::connect(address).await.ok()?) };
    let groups = cluster.groups();
    let found = spawn_blocking(move || dialler::find(&groups, source_port, proxy_port)).await.ok()?;
    // A connection from a process that is not a node is never cut.
    let from = found.unwrap_or(node);
    cluster.record().count(CONNECTIONS, u64::from(from != node));
    let link = [(from, node), (node, from)];
    timeout(CONNECT_TIMEOUT, cluster.proxies().wait_until_mended(&link)).await.ok()?;
    let reached = match early {
        Some(reached) => reached,
        None => TcpStream::connect(address).await.ok()?,
    };
    let task = tokio::spawn(carry(cluster.clone(), link, stream, reached));
    cluster.proxies().add((from, node), task.abort_handle());
    Some(())
}

/// Copies both directions of a connection until it closes or times out. `link` begins with the dialler's direction.
async fn carry(cluster: ProcessCluster, link: [Direction; 2], dialled: TcpStream, reached: TcpStream) {
    // An error means that the connection has ended already.
    let _ = (dialled.set_nodelay(true), reached.set_nodelay(true));
    let (from_dialler, to_dialler) = dialled.into_split();
    let (from_node, to_node) = reached.into_split();
    let both = async {
        tokio::join!(copy(&cluster, link[0], from_dialler, to_node), copy(&cluster, link[1], from_node, to_dialler));
    };
    tokio::select! {
        () = both => {}
        () = cluster.proxies().wait_until_timed_out(&link) => {}
    }
}

/// Copies one direction of a connection. Keeps reading while earlier chunks are delayed, so that their delays do not
/// add up.
async fn copy(cluster: &ProcessCluster, direction: Direction, mut from: OwnedReadHalf, mut to: OwnedWriteHalf) {
    let (sender, mut in_flight) = mpsc::channel::<(Option<Instant>, Vec<u8>)>(CHUNKS_MAX);
    let reading = async move {
        let mut bytes = vec![0; CHUNK_BYTES];
        let mut rng = Rng::new(cluster.seed());
        loop {
            let read = from.read(&mut bytes).await.unwrap_or(0);
            let latency = lock(&cluster.proxies().latencies).get(&direction).copied();
            let due = latency.map(|(low, high)| Instant::now() + rng.duration(low, high));
            // An empty chunk is the end of the connection, which is delayed and held back like any bytes.
            if sender.send((due, bytes[..read].to_vec())).await.is_err() || read == 0 {
                return;
            }
        }
    };
    let writing = async move {
        while let Some((due, chunk)) = in_flight.recv().await {
            if let Some(due) = due {
                sleep_until(due).await;
            }
            cluster.proxies().wait_until_mended(&[direction]).await;
            if to.write_all(&chunk).await.is_err() {
                return;
            }
        }
    };
    tokio::join!(reading, writing);
}
