//! Serves etcd's API on a node. The crate `matrixkv-etcd` implements the protocol and the storage layer, and this
//! module connects it to the node's router, users and port.

mod error;
mod faults;
mod host;
mod peer;
mod storage;

use std::{net::IpAddr, pin::pin, sync::Arc, time::Duration};

use axum::{extract::Request, response::Response};
use futures_util::future::{BoxFuture, select};
use http::Method;
use matrixkv_etcd::{Connection, Layer};

use crate::{
    config::Config,
    error::Error,
    gateway::Gateway,
    port::{DynHandler, Port, PortContext},
    router::Router,
    wire::{EtcdPort, StoreInfo},
};

use self::{error::to_layer_error, host::NodeHost, peer::Client};

/// The delay before retrying to resume the leases at startup.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Creates the node's etcd layer, and registers it with `gateway`.
pub(crate) fn new_layer(gateway: &Gateway, router: &Router, config: &Config) -> Arc<Layer> {
    let host = Box::new(NodeHost::new(gateway.clone(), router.clone()));
    let layer = Arc::new(Layer::new(host.clone(), host, config, client_url(config)));
    gateway.set_etcd_layer(&layer);
    layer
}

/// Adds this node's etcd URL and retention to its heartbeat, so that other nodes know them even while this node is
/// down.
pub(crate) fn announce(config: &Config, info: &mut StoreInfo) {
    info.etcd_port = client_url(config).map_or(EtcdPort::Closed, EtcdPort::At);
    if config.etcd_addr.is_some() {
        info.etcd_retention = Some(Duration::from_millis(config.etcd_retention.as_millis() as u64));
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

/// Keeps the lease timers running until the node stops. Starts once any node of the cluster serves etcd clients,
/// because this node may then become the leader of a keyspace's shard.
pub(crate) async fn supervise(gateway: &Gateway, layer: &Layer) {
    let supervise = async {
        gateway.status.until_etcd_is_served().await;
        layer.supervise().await
    };
    select(Box::pin(supervise), pin!(gateway.stop.raised())).await;
}

/// Returns whether `store` has announced a port for etcd clients.
pub(crate) fn is_served_by(store: &StoreInfo) -> bool {
    matches!(store.etcd_port, EtcdPort::At(_))
}

/// Serves etcd clients until the node stops.
pub(crate) async fn serve(gateway: Gateway, port: Port, owner: &PortContext, layer: Arc<Layer>) {
    gateway.env.spawn("prepare the etcd layer", resume_leases(gateway.clone(), layer.clone()));
    port.serve_grpc(owner, move |client| {
        let peer = Client::new(gateway.for_client(client.address), client.common_name);
        Arc::new(Connection::new(layer.clone(), Box::new(peer)))
    })
    .await;
}

impl DynHandler for Connection {
    fn handle(self: Arc<Self>, request: Request) -> BoxFuture<'static, Response> {
        Box::pin(self.respond(request))
    }

    fn refuse_unless_probe(&self, request: &Request, error: Error) -> Option<Response> {
        // API calls always use POST. All other requests are treated as health probes.
        (request.method() == Method::POST)
            .then(|| Connection::error_response(request.headers(), &to_layer_error(error).into()))
    }

    fn cancels_on_close(&self, request: &Request) -> bool {
        Connection::is_lock_or_campaign(request.uri().path())
    }

    fn close_requested(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.until_overdue())
    }
}

/// Resumes the lease timers as soon as the cluster is available. Opening the port does not by itself reserve the
/// layer's key range.
async fn resume_leases(gateway: Gateway, layer: Arc<Layer>) {
    while layer.follow_leases().await.is_err() {
        gateway.env.sleep(RETRY_DELAY).await;
    }
}
