//! The API of etcd on a node. The crate `matrixkv-etcd` has the protocol and the layer, and this module gives it the
//! node's router, users and port.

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
    env::Env,
    error::Error,
    front::Front,
    port::{AnyHandler, Port, PortOwner},
    router::Router,
    wire::{EtcdPort, StoreInfo},
};

use self::{error::layer_error, host::NodeHost, peer::Client};

/// The pause before another attempt to prepare the layer.
const PAUSE: Duration = Duration::from_secs(1);

/// The layer of the node with this front.
pub(crate) fn layer<E: Env>(front: &Front<E>, router: &Router<E>, config: &Config) -> Arc<Layer> {
    let host = Box::new(NodeHost::new(front.clone(), router.clone()));
    let layer = Arc::new(Layer::new(host.clone(), host, config, client_url(config)));
    front.set_layer(&layer);
    layer
}

/// Adds this node's port to its heartbeat, so that the other nodes know that port also while this one is away.
pub(crate) fn announce(config: &Config, info: &mut StoreInfo) {
    info.etcd_port = client_url(config).map_or(EtcdPort::Closed, EtcdPort::At);
    if config.etcd_addr.is_some() {
        info.etcd_retention = Some(Duration::from_millis(config.etcd_retention.as_millis() as u64));
    }
}

/// The URL in the list of members. For a port on all interfaces it has the host that other nodes use.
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

/// Keeps the leases running until the node stops. It begins when some node of the cluster serves etcd's clients, since
/// this one may come to lead the shards of their keyspaces.
pub(crate) async fn supervise<E: Env>(front: &Front<E>, layer: &Layer) {
    let supervise = async {
        front.status.until_etcd_is_served().await;
        layer.supervise().await
    };
    select(Box::pin(supervise), pin!(front.stop.raised())).await;
}

/// Whether this store has told the cluster of a port for etcd's clients.
pub(crate) fn is_served_by(store: &StoreInfo) -> bool {
    matches!(store.etcd_port, EtcdPort::At(_))
}

/// Serves etcd's clients until the node stops.
pub(crate) async fn serve<E: Env>(front: Front<E>, port: Port<E>, owner: &PortOwner, layer: Arc<Layer>) {
    front.env.spawn("prepare the etcd layer", prepare(front.clone(), layer.clone()));
    port.serve_grpc(owner, move |client| {
        let peer = Client::new(front.for_client(client.address), client.certified_name);
        Arc::new(Connection::new(layer.clone(), Box::new(peer)))
    })
    .await;
}

impl AnyHandler for Connection {
    fn answer(self: Arc<Self>, request: Request) -> BoxFuture<'static, Response> {
        Box::pin(self.respond(request))
    }

    fn refuse_unless_probe(&self, request: &Request, error: Error) -> Option<Response> {
        // Only calls take POST, and the pages are all for probes.
        (request.method() == Method::POST).then(|| Connection::refusal(request.headers(), &layer_error(error).into()))
    }

    fn needs_listener(&self, request: &Request) -> bool {
        Connection::is_candidacy(request.uri().path())
    }

    fn given_up(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.overdue())
    }
}

/// Resumes the leases as soon as the cluster serves. An open port alone reserves no keys.
async fn prepare<E: Env>(front: Front<E>, layer: Arc<Layer>) {
    while layer.follow_leases().await.is_err() {
        front.env.sleep(PAUSE).await;
    }
}
