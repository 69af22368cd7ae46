//! The interface through which client protocols plug into a node. The node knows no protocol by name: its caller passes
//! the list to [`run`](crate::run).

use std::sync::Arc;

use futures_util::future::BoxFuture;
use matrixkv_base::{
    config::Config,
    wire::{Request, Response, StoreInfo},
};
use matrixkv_env::Task;

use crate::{
    gateway::Gateway,
    port::{Port, PortContext, PortType},
    router::Router,
};

/// A protocol that a node can serve, such as HTTP or Redis.
pub trait Protocol: Send + Sync {
    /// Returns the type and the address of the protocol's port, or `None` if `config` opens no such port.
    fn port(&self, config: &Config) -> Option<(PortType, String)>;

    /// Adds what other nodes must know about this protocol to the store's heartbeat.
    fn annotate_store_info(&self, _config: &Config, _info: &mut StoreInfo) {}

    /// Creates the protocol's state on a starting node. This is also called if the protocol has no port on this node,
    /// because other nodes may still send it requests.
    fn start(&self, node: &NodeHandles) -> Arc<dyn Service>;
}

/// A running instance of one protocol, such as HTTP, Redis or etcd, on a node. It serves that protocol's port, and
/// handles its requests from other nodes.
pub trait Service: Send + Sync {
    /// Returns the task that serves `port` and does the protocol's background work, until the node stops. `port` is
    /// `None` if the protocol has no port on this node.
    fn serve(self: Arc<Self>, port: Option<Port>, context: PortContext) -> Task;

    /// Returns whether the port is for clients of the database. Such a port opens only once the node can answer, and a
    /// stopping node waits for its requests. A port for health probes is served from the start instead.
    fn serves_clients(&self) -> bool {
        true
    }

    /// Handles a request from the same protocol on another node. Returns `None` if the request belongs to another
    /// protocol.
    fn handle_peer_request(self: Arc<Self>, _request: &Request) -> Option<PeerResponse> {
        None
    }

    /// Passes the duties that this node has for the protocol, such as assigning an etcd keyspace's revisions, to other
    /// nodes. A stopping node calls this after it has transferred its leaderships.
    fn hand_over_before_shutdown(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }
}

/// The response of a [`Service`] to another node.
pub enum PeerResponse {
    /// The response is known already.
    Ready(Response),
    /// The response is not known yet. The node runs this future as a task to compute it.
    Pending(BoxFuture<'static, Response>),
}

/// The parts of a node that a [`Protocol`] may use.
pub struct NodeHandles<'a> {
    /// The entry point for client requests, which checks permissions and limits.
    pub gateway: &'a Gateway,
    /// The node's configuration.
    pub config: &'a Config,
    pub(crate) router: &'a Router,
}

impl NodeHandles<'_> {
    /// Returns the router, which bypasses all checks of the [`Gateway`]. Only the etcd layer may use it, since it needs
    /// leaderships, local reads and calls between nodes. `tests/tidy` enforces that.
    pub fn router_bypassing_gateway(&self) -> &Router {
        self.router
    }
}
