//! Proxies in front of the nodes' client ports, which drop responses and hold back traffic during cuts.

#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "real sockets at the edge")]

use std::{
    future::pending,
    io,
    net::{Ipv4Addr, SocketAddr},
    path::Path,
    sync::{Arc, Mutex},
    time::Duration,
};

use matrixkv::types::Rng;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};

use super::{
    cluster::ProcessCluster,
    listener,
    places::Places,
    request::{Protocol, Request},
    traffic::Traffic,
};
use crate::{
    cluster::Cluster,
    knobs::{etcd_address, redis_address, seeded_rng},
    record::lock,
};

/// How often a connection checks whether it is still cut.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Maximum number of bytes forwarded per read.
const CHUNK_BYTES: usize = 16 << 10;

/// The address that a node binds for Redis and etcd clients, because its proxy takes the usual one.
const BEHIND: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);

/// The client-facing proxies of a cluster.
pub struct ClientProxies {
    cluster: ProcessCluster,
    traffic: Arc<Mutex<Traffic>>,
    /// Extra ports for the nodes to bind, on a system that lacks the address [`BEHIND`], such as macOS.
    spare: Option<Places>,
}

/// The proxy of one port.
#[derive(Clone)]
struct Proxy {
    cluster: ProcessCluster,
    traffic: Arc<Mutex<Traffic>>,
    node: usize,
    protocol: Protocol,
    /// Where the node listens.
    address: String,
}

impl ClientProxies {
    pub fn new(cluster: &ProcessCluster, traffic: Arc<Mutex<Traffic>>, folder: &Path) -> Result<Self, String> {
        let has_second_host = std::net::TcpListener::bind((BEHIND, 0)).is_ok();
        let spare = if has_second_host { None } else { Some(Places::find(cluster.knobs().nodes, folder)?) };
        Ok(ClientProxies { cluster: cluster.clone(), traffic, spare })
    }

    /// Opens a proxy for the HTTP port of `node`, and returns its address. Clients cannot learn an address that
    /// bypasses it, because no response contains an HTTP address: a route hint has only a store id.
    pub async fn open_http(&self, node: usize) -> Result<String, String> {
        let (listener, own) = listener::bind_free_port().await?;
        self.serve(listener, node, Protocol::Http, self.cluster.http_address(node));
        Ok(own)
    }

    /// Opens a proxy for the Redis port of `node`, and returns its address. The node must not have started yet.
    pub async fn open_redis(&self, node: usize) -> Result<String, String> {
        self.open_advertised(node, "redis", Protocol::Redis, redis_address).await
    }

    /// Opens a proxy for the etcd API port of `node`, and returns its address. The node must not have started yet.
    pub async fn open_etcd(&self, node: usize) -> Result<String, String> {
        self.open_advertised(node, "etcd", Protocol::Http, etcd_address).await
    }

    /// Opens a proxy at an address that the node advertises, and returns that address. A node advertises its Redis
    /// address in `SENTINEL` and its etcd address in the member list, and clients connect to those. The proxy therefore
    /// takes the node's address, and this `section` of the configuration is rewritten to bind another. If a second
    /// loopback address exists, the node keeps its port number, because `INFO` reports the bound port.
    async fn open_advertised(
        &self,
        node: usize,
        section: &str,
        protocol: Protocol,
        beside_http: fn(&str) -> String,
    ) -> Result<String, String> {
        let own = beside_http(&self.cluster.http_address(node));
        let listener = TcpListener::bind(&own).await.map_err(|error| format!("cannot listen on {own}: {error}"))?;
        let behind = match &self.spare {
            Some(spare) => beside_http(&spare.address(node, 0)),
            None => {
                SocketAddr::from((BEHIND, listener.local_addr().expect("the listener is bound").port())).to_string()
            }
        };
        let path = self.cluster.places().config(node);
        let named = |error: io::Error| format!("{}: {error}", path.display());
        let text = std::fs::read_to_string(&path).map_err(named)?;
        let mut config: toml::Table = text.parse().expect("the simulator has written TOML");
        let keys = [("addr", &behind), ("advertise-addr", &own)];
        let keys: toml::Table = keys.into_iter().map(|(key, value)| (key.to_owned(), value.as_str().into())).collect();
        config.insert(section.into(), keys.into());
        std::fs::write(&path, config.to_string()).map_err(named)?;
        self.serve(listener, node, protocol, behind);
        Ok(own)
    }

    /// Forwards the connections that arrive at `listener` to `address`.
    fn serve(&self, listener: TcpListener, node: usize, protocol: Protocol, address: String) {
        let mut rng = seeded_rng(self.cluster.seed(), &address);
        let proxy = Proxy { cluster: self.cluster.clone(), traffic: self.traffic.clone(), node, protocol, address };
        listener::serve(listener, move |client, _| carry(proxy.clone(), client, rng.fork()));
    }
}

async fn carry(proxy: Proxy, mut client: TcpStream, mut rng: Rng) -> io::Result<()> {
    let Proxy { cluster, traffic, node: number, mut protocol, address } = proxy;
    let mut node = TcpStream::connect(address).await.inspect_err(|_| lock(&traffic).refused())?;
    client.set_nodelay(true)?;
    node.set_nodelay(true)?;
    let ((mut from_client, mut to_client), (mut from_node, mut to_node)) = (client.split(), node.split());
    let unanswered = Mutex::new(None::<Request>);
    let requests = async {
        let mut bytes = vec![0; CHUNK_BYTES];
        loop {
            let read = from_client.read(&mut bytes).await?;
            // Count the request before waiting, so that it counts even if a cut holds it back forever.
            match &mut *lock(&unanswered) {
                _ if read == 0 => {}
                Some(request) => request.extend(&bytes[..read]),
                none => {
                    let request = none.insert(Request::new(protocol, &bytes[..read]));
                    protocol = request.protocol;
                    lock(&traffic).sent(request);
                }
            }
            wait_while_cut(&cluster).await;
            if read == 0 {
                to_node.shutdown().await?;
                // Keep the connection open, because responses may still arrive.
                return pending().await;
            }
            to_node.write_all(&bytes[..read]).await?;
        }
    };
    let answers = async {
        let mut bytes = vec![0; CHUNK_BYTES];
        loop {
            let read = from_node.read(&mut bytes).await?;
            wait_while_cut(&cluster).await;
            let loss = cluster.client_links().as_ref().map_or(0.0, |links| links.loss());
            if read == 0 {
                return Ok(());
            }
            let answer = &bytes[..read];
            // An interim response only asks for the request body, so the request stays outstanding.
            let request = lock(&unanswered).take_if(|_| answer != b"HTTP/1.1 100 Continue\r\n\r\n");
            if let Some(request) = request {
                // Count the success first: a write succeeded even if its response is dropped, and a test may drop all
                // responses on purpose.
                lock(&traffic).answered(&request, answer);
                if rng.chance(loss) {
                    lock(&traffic).dropped(cluster.now(), number, &request, answer);
                    return Ok(());
                }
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
        cluster.sleep(POLL_INTERVAL).await;
    }
}
