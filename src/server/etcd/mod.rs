//! Serves etcd's API on a node. The crate `matrixkv-etcd` implements the protocol and the storage layer, and this
//! module connects it to the node's router, users and port.

mod error;
mod faults;
mod host;
mod keyspaces;
mod peer;
mod storage;

use std::{net::IpAddr, pin::pin, sync::Arc, time::Duration};

use axum_core::{extract::Request, response::Response};
use futures_util::future::{BoxFuture, join, select};
use http::Method;
use matrixkv_base::{
    config::Config,
    wire::{self, EtcdMessage, EtcdPortStatus, StoreInfo},
};
use matrixkv_env::Task;
use matrixkv_etcd::{Connection, EtcdLayer};
use matrixkv_node::{
    NodeHandles, PeerResponse, Protocol, Service,
    error::Error,
    gateway::Gateway,
    port::{DynHandler, Port, PortContext, PortType},
};

use self::{error::to_etcd_error, host::NodeHost, keyspaces::EtcdKeyspacesHandle, peer::EtcdPortClient};

/// The delay between attempts to start the tasks that expire etcd leases, when the node starts.
const LEASE_RESUME_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The v3 API of etcd, which a node serves at `etcd.addr`.
pub(crate) struct Etcd;

impl Protocol for Etcd {
    fn port(&self, config: &Config) -> Option<(PortType, String)> {
        Some((PortType::Etcd, config.etcd_addr.clone()?))
    }

    /// Adds this node's etcd client URL and its retention period for the etcd revision history to the store's
    /// heartbeat, so that other nodes know them even while this node is down.
    fn annotate_store_info(&self, config: &Config, info: &mut StoreInfo) {
        info.etcd_port = client_url(config).map_or(EtcdPortStatus::Closed, EtcdPortStatus::ServedAt);
        if config.etcd_addr.is_some() {
            info.etcd_retention = Some(Duration::from_millis(config.etcd_retention.as_millis() as u64));
        }
    }

    fn start(&self, node: &NodeHandles) -> Arc<dyn Service> {
        let router = node.router_bypassing_gateway();
        let host = Box::new(NodeHost::new(node.gateway.clone(), router.clone()));
        let layer = Arc::new(EtcdLayer::new(host.clone(), host, node.config, client_url(node.config)));
        router.set_keyspaces(Box::new(EtcdKeyspacesHandle(Arc::downgrade(&layer))));
        Arc::new(EtcdService { gateway: node.gateway.clone(), layer })
    }
}

struct EtcdService {
    gateway: Gateway,
    layer: Arc<EtcdLayer>,
}

impl Service for EtcdService {
    fn serve(self: Arc<Self>, port: Option<Port>, context: PortContext) -> Task {
        Box::pin(async move {
            let clients = async {
                if let Some(port) = port {
                    serve_clients(self.gateway.clone(), port, &context, self.layer.clone()).await;
                }
            };
            join(clients, supervise_lease_timers(&self.gateway, &self.layer)).await;
        })
    }

    fn handle_peer_request(self: Arc<Self>, request: &wire::Request) -> Option<PeerResponse> {
        let wire::Request::Etcd(EtcdMessage(call)) = request else { return None };
        let call = call.clone();
        let response = async move { wire::Response::Etcd(EtcdMessage(self.layer.handle_call(call).await)) };
        Some(PeerResponse::Pending(Box::pin(response)))
    }

    fn hand_over_before_shutdown(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.layer.hand_over_sequencers())
    }
}

/// Returns the URL that this node advertises in the member list. If the port listens on all interfaces, the URL uses
/// the host of the advertised client address.
fn client_url(config: &Config) -> Option<String> {
    let address =
        config.etcd_advertise_addr.as_ref().filter(|_| config.etcd_addr.is_some()).or(config.etcd_addr.as_ref())?;
    let (mut host, port) = address.rsplit_once(':')?;
    if host.is_empty() || host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok_and(|host| host.is_unspecified()) {
        host = config.addr_advertise_client.rsplit_once(':')?.0;
    }
    let scheme = if config.security.has_tls() { "https" } else { "http" };
    Some(format!("{scheme}://{host}:{port}"))
}

/// Keeps the lease timers running until the node stops. Starts once any node of the cluster serves etcd clients, even
/// if this one does not: the timers run on the nodes that lead the etcd layer's shards, and any node may become such a
/// leader.
async fn supervise_lease_timers(gateway: &Gateway, layer: &EtcdLayer) {
    let supervise = async {
        gateway.status.until_etcd_api_discovered().await;
        layer.supervise().await
    };
    select(Box::pin(supervise), pin!(gateway.stop_signal.raised())).await;
}

/// Serves etcd clients until the node stops.
async fn serve_clients(gateway: Gateway, port: Port, port_context: &PortContext, layer: Arc<EtcdLayer>) {
    gateway.env.spawn("prepare the etcd layer", resume_lease_expiry(gateway.clone(), layer.clone()));
    port.serve_grpc(port_context, move |client| {
        let connected_client = EtcdPortClient::new(gateway.for_client(client.address), client.common_name);
        Arc::new(EtcdConnectionHandler(Arc::new(Connection::new(layer.clone(), Box::new(connected_client)))))
    })
    .await;
}

/// Handles the HTTP requests of one client connection.
struct EtcdConnectionHandler(Arc<Connection>);

impl DynHandler for EtcdConnectionHandler {
    fn handle(self: Arc<Self>, request: Request) -> BoxFuture<'static, Response> {
        Box::pin(self.0.clone().respond(request))
    }

    fn reject_unless_health_probe(&self, request: &Request, error: Error) -> Option<Response> {
        // API calls always use POST. All other requests are treated as health probes.
        (request.method() == Method::POST)
            .then(|| Connection::error_response(request.headers(), &to_etcd_error(error).into()))
    }

    fn cancels_on_half_close(&self, request: &Request) -> bool {
        Connection::is_lock_or_campaign(request.uri().path())
    }

    fn close_requested(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.0.until_response_overdue())
    }
}

/// Resumes the expiry of etcd leases as soon as the cluster is available. This does not reserve the etcd layer's key
/// range, so that merely opening the etcd port leaves the range unreserved.
async fn resume_lease_expiry(gateway: Gateway, layer: Arc<EtcdLayer>) {
    while layer.start_lease_expiry_tasks().await.is_err() {
        gateway.env.sleep(LEASE_RESUME_RETRY_DELAY).await;
    }
}
