//! Plugs the Redis protocol into a node.

use std::sync::Arc;

use matrixkv_base::{
    config::Config,
    wire::{Request, Response},
};
use matrixkv_env::Task;
use matrixkv_node::{
    NodeHandles, PeerResponse, Protocol, Service,
    gateway::Gateway,
    port::{Port, PortContext, PortType},
};

use crate::{connection, cursors::ScanCursors};

/// The Redis protocol, which a node serves at `redis.addr`.
pub struct Redis;

impl Protocol for Redis {
    fn port(&self, config: &Config) -> Option<(PortType, String)> {
        Some((PortType::Redis, config.redis_addr.clone()?))
    }

    fn start(&self, node: &NodeHandles) -> Arc<dyn Service> {
        Arc::new(RedisService { gateway: node.gateway.clone(), config: node.config.clone(), cursors: Arc::default() })
    }
}

struct RedisService {
    gateway: Gateway,
    config: Config,
    cursors: Arc<ScanCursors>,
}

impl Service for RedisService {
    fn serve(self: Arc<Self>, port: Option<Port>, context: PortContext) -> Task {
        Box::pin(async move {
            if let Some(port) = port {
                connection::serve(self.gateway.clone(), port, &context, &self.config, self.cursors.clone()).await;
            }
        })
    }

    /// A client may continue a `SCAN` on another node, which then asks this one for the position of the cursor.
    fn handle_peer_request(self: Arc<Self>, request: &Request) -> Option<PeerResponse> {
        let Request::ResolveScanCursor(cursor) = request else { return None };
        Some(PeerResponse::Ready(Response::ResolvedScanCursor(
            self.cursors.lookup_local(self.gateway.store(), *cursor),
        )))
    }
}
