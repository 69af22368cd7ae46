//! Resolves host names with the operating system's resolver.

use std::{io, net::SocketAddr};

use tokio::net::lookup_host;

use crate::{DnsCache, Platform};

/// Resolves `address` (`host:port`) to socket addresses.
pub(super) async fn resolve(
    env: &Platform,
    dns_cache: &DnsCache<Vec<SocketAddr>>,
    address: &str,
) -> io::Result<Vec<SocketAddr>> {
    if let Ok(socket) = address.parse() {
        return Ok(vec![socket]);
    }
    let parts = address.rsplit_once(':').and_then(|(host, port)| Some((host, port.parse().ok()?)));
    let (host, port) = parts.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, "invalid socket address"))?;
    let any_port = (host.to_owned(), 0);
    let mut sockets = dns_cache.resolve(env, host, async { Ok(lookup_host(any_port).await?.collect()) }).await?;
    sockets.iter_mut().for_each(|socket| socket.set_port(port));
    Ok(sockets)
}
