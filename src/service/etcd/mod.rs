//! The API of etcd on a node. The crate `matrixkv-etcd` has the protocol and the layer, and this module gives it the
//! node's router, users and port.

mod error;
mod host;
mod peer;

use std::{io::Cursor, net::IpAddr, sync::Arc, time::Duration};

use matrixkv_etcd::{HTTP2_BEGINNING, Layer};
use tokio::io::{AsyncReadExt, join, split};

use crate::{
    config::Config,
    env::{Env, within},
    front::{Front, accept},
    router::Router,
};

use self::{host::NodeHost, peer::Client};

/// The pause before another attempt to prepare the layer.
const PAUSE: Duration = Duration::from_secs(1);

/// The layer of the node with this front.
pub(crate) fn layer<E: Env>(front: &Front<E>, router: &Router<E>, config: &Config) -> Arc<Layer> {
    Arc::new(Layer::new(Box::new(NodeHost::new(front.clone(), router.clone())), config, client_url(config)))
}

/// The URL in the list of members. For a port on all interfaces it has the host that other nodes use.
fn client_url(config: &Config) -> Option<String> {
    let address =
        config.etcd_advertise_addr.as_ref().filter(|_| config.etcd_addr.is_some()).or(config.etcd_addr.as_ref())?;
    let (mut host, port) = address.rsplit_once(':')?;
    if host.is_empty() || host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok_and(|host| host.is_unspecified()) {
        host = config.addr_advertise_client.rsplit_once(':')?.0;
    }
    let scheme = if config.security.ca_path.is_some() { "https" } else { "http" };
    Some(format!("{scheme}://{host}:{port}"))
}

/// Serves etcd's clients until the node stops.
pub(crate) async fn serve<E: Env>(front: Front<E>, listener: E::Listener, layer: Arc<Layer>) {
    front.env.spawn("prepare the etcd layer", prepare(front.clone(), layer.clone()));
    let run = |stream, from: &str, _| connection(front.for_client(from), stream, layer.clone());
    accept(front.env.clone(), listener, front.limits.clone(), front.stop.clone(), 0, run).await;
}

/// Resumes the leases as soon as the cluster serves. An open port alone reserves no keys.
async fn prepare<E: Env>(front: Front<E>, layer: Arc<Layer>) {
    while layer.resume().await.is_err() {
        front.env.sleep(PAUSE).await;
    }
}

async fn connection<E: Env>(front: Front<E>, mut stream: E::Stream, layer: Arc<Layer>) {
    // The first bytes show the version of HTTP. The handshake of TLS ends before them.
    let mut first = [0; HTTP2_BEGINNING.len()];
    if !matches!(within(&front.env, front.limits.header_timeout, stream.read_exact(&mut first)).await, Some(Ok(_))) {
        return;
    }
    let client = Client::new(front, E::certified_name(&stream));
    let (reader, writer) = split(stream);
    let socket = Box::new(join(Cursor::new(first).chain(reader), writer));
    layer.serve(socket, first == HTTP2_BEGINNING, Arc::new(client)).await;
}
