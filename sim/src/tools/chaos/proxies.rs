//! Cuts and delays between nodes that know nothing of them: each node reaches the others through proxies on loopback.
//!
//! Bytes that a cut holds back arrive after it, as TCP repeats them. A connection that is made while either direction
//! is cut reaches its node after the cut.

#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "real sockets at the edge")]

use std::{collections::BTreeMap, fs, net::Ipv4Addr, path::Path, sync::Mutex, time::Duration};

use matrixkv::types::Rng;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{
        TcpListener, TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
    process::Command,
    task::AbortHandle,
};

use super::{cluster::ProcessCluster, lock};
use crate::cluster::Cluster;

/// How often a connection looks whether its link is still cut.
const GLANCE: Duration = Duration::from_millis(10);

/// The counter of connections that cuts and delays can reach.
pub const CONNECTIONS: &str = "connections between nodes";

/// Bytes that travel together at most.
const CHUNK_BYTES: usize = 64 << 10;

/// From one node to another.
type Direction = (usize, usize);

/// The connections between nodes, and how long their bytes take.
#[derive(Default)]
pub struct Proxies {
    connections: Mutex<Vec<(Direction, AbortHandle)>>,
    /// The shortest and the longest time, where there is a delay.
    latencies: Mutex<BTreeMap<Direction, (Duration, Duration)>>,
}

impl Proxies {
    /// From now on bytes take so long.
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
}

/// Opens the proxies of all nodes. Nodes without a port of their own for each other use that of the clients.
pub async fn begin(cluster: &ProcessCluster, has_peer_port: bool) -> Result<(), String> {
    for node in 0..cluster.knobs().nodes {
        let ports = cluster.places().ports(node);
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, ports.proxy)).await;
        let listener = listener.map_err(|error| format!("cannot listen on port {}: {error}", ports.proxy))?;
        let port = if has_peer_port { ports.peers } else { ports.clients };
        cluster.run(serve(cluster.clone(), node, listener, port));
    }
    Ok(())
}

/// Leads the connections that arrive at `listener` to `port`, where `node` listens.
async fn serve(cluster: ProcessCluster, node: usize, listener: TcpListener, port: u16) {
    let own_port = listener.local_addr().expect("the listener is bound").port();
    loop {
        let Ok((stream, address)) = listener.accept().await else {
            cluster.sleep(GLANCE).await;
            continue;
        };
        // A process that is no node is never cut off.
        let from = dialler(&cluster, address.port(), own_port).await.unwrap_or(node);
        cluster.record().count(CONNECTIONS, u64::from(from != node));
        let task = tokio::spawn(carry(cluster.clone(), (from, node), stream, port));
        cluster.proxies().add((from, node), task.abort_handle());
    }
}

async fn carry(cluster: ProcessCluster, (from, to): Direction, stream: TcpStream, port: u16) {
    while cluster.is_cut(from, to) || cluster.is_cut(to, from) {
        cluster.sleep(GLANCE).await;
    }
    let Ok(reached) = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await else { return };
    // An error means that the connection has ended already.
    let _ = (stream.set_nodelay(true), reached.set_nodelay(true));
    let ((read, write), (read_back, write_back)) = (stream.into_split(), reached.into_split());
    tokio::join!(copy(&cluster, (from, to), read, write_back), copy(&cluster, (to, from), read_back, write));
}

async fn copy(cluster: &ProcessCluster, direction: Direction, mut from: OwnedReadHalf, mut to: OwnedWriteHalf) {
    let mut bytes = vec![0; CHUNK_BYTES];
    let mut rng = Rng::new(cluster.seed());
    loop {
        let read = from.read(&mut bytes).await.unwrap_or(0);
        let latency = lock(&cluster.proxies().latencies).get(&direction).copied();
        if let Some((low, high)) = latency {
            cluster.sleep(rng.duration(low, high)).await;
        }
        // The end of a connection is held back as well.
        while cluster.is_cut(direction.0, direction.1) {
            cluster.sleep(GLANCE).await;
        }
        if read == 0 || to.write_all(&bytes[..read]).await.is_err() {
            return;
        }
    }
}

/// The node that has a connection from `port` to `to`.
async fn dialler(cluster: &ProcessCluster, port: u16, to: u16) -> Option<usize> {
    if !Path::new("/proc/net/tcp").exists() {
        let group = group_by_lsof(port, to).await?;
        return cluster.groups().iter().position(|one| *one == Some(group));
    }
    let socket = format!("socket:[{}]", inode(port, to)?);
    let groups = cluster.groups();
    fs::read_dir("/proc").ok()?.flatten().find_map(|entry| {
        let pid = entry.file_name().to_str()?.parse().ok()?;
        let group = group_of(pid)?;
        let node = groups.iter().position(|one| *one == Some(group))?;
        let mut files = fs::read_dir(format!("/proc/{pid}/fd")).ok()?.flatten();
        let has_it = files.any(|file| fs::read_link(file.path()).is_ok_and(|target| target.as_os_str() == &*socket));
        has_it.then_some(node)
    })
}

/// The process group that has a connection from `port` to `to`, on a system such as macOS. `lsof` prints `gGROUP` for
/// each process, and then `nHOST:PORT->HOST:PORT` for each of its sockets.
async fn group_by_lsof(port: u16, to: u16) -> Option<i32> {
    let output = Command::new("lsof").args(["-nP", "-Fgn", &format!("-iTCP:{port}")]).output().await.ok()?;
    let mut group = None;
    for line in String::from_utf8_lossy(&output.stdout).lines() {
        if let Some(number) = line.strip_prefix('g') {
            group = number.parse().ok();
        } else if line.contains(&format!(":{port}->")) && line.ends_with(&format!(":{to}")) {
            return group;
        }
    }
    None
}

/// The number of the socket that has a connection from `port` to `to`, as Linux lists it:
/// `sl local_address rem_address st tx_queue:rx_queue tr:tm->when retrnsmt uid timeout inode`.
fn inode(port: u16, to: u16) -> Option<u64> {
    let has_port = |address: &str, port: u16| address.ends_with(&format!(":{port:04X}"));
    ["/proc/net/tcp", "/proc/net/tcp6"].iter().find_map(|path| {
        let list = fs::read_to_string(path).ok()?;
        list.lines().find_map(|line| {
            let columns: Vec<_> = line.split_whitespace().collect();
            let [_, local, remote, _, _, _, _, _, _, inode, ..] = columns[..] else { return None };
            (has_port(local, port) && has_port(remote, to)).then(|| inode.parse().ok())?
        })
    })
}

/// The group of a process. Its name, which is in brackets before, may have any characters.
fn group_of(pid: i32) -> Option<i32> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    stat.rsplit_once(") ")?.1.split(' ').nth(2)?.parse().ok()
}
