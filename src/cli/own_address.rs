//! The mistakes in `host` and `peers` that only the names of this machine show.

use std::{net::IpAddr, time::Duration};

use futures_util::future::{join, join_all};
use tokio::{net::lookup_host, time::timeout};

use crate::config::{Config, host_port};

/// The time for a name server.
const LOOKUP_MAX: Duration = Duration::from_secs(2);

/// The address that Debian and Ubuntu give the machine's own name in /etc/hosts.
const DEBIAN: [u8; 4] = [127, 0, 1, 1];

const REMEDY: &str = "Give that name the machine's own address in /etc/hosts, or set bind to 0.0.0.0";

/// A sentence about the likely mistake, with its remedy.
pub async fn doubt(config: &Config) -> Option<String> {
    let urls = config.prophet.external_etcd.iter().chain(&config.prophet.embed_etcd.join);
    let peers: Vec<_> = urls.filter_map(|url| host_port(url).ok()).collect();
    let is_store = !config.peers.is_empty() && !config.prophet.prophet_node;
    if peers.is_empty() {
        return None;
    }
    let (bound, own) = join(resolve(&config.addr_raft), resolve(&config.addr_advertise_raft)).await;
    let own_name = name(&config.addr_advertise_raft);
    let is_elsewhere = bound.first().is_some_and(|ip| !ip.is_loopback() && !ip.is_unspecified());
    if is_elsewhere && is_loopback(&own) && own_name.parse::<IpAddr>().is_err() {
        return Some(format!(
            "{own_name} resolves to the loopback address {} here, where this node does not listen, so it cannot reach \
             itself. {REMEDY}",
            own[0]
        ));
    }
    if !is_store && !is_loopback(&bound) {
        return None;
    }
    let found = join_all(peers.iter().map(|peer| resolve(peer))).await;
    // A name that has not resolved in time says nothing of its machine.
    if is_store && !own.is_empty() {
        // A host with an address of its own may be a further node on a member's machine.
        let is_local = |ip: &IpAddr| !ip.is_loopback() && std::net::UdpSocket::bind((*ip, 0)).is_ok();
        let is_own = |ip: &IpAddr| own.contains(ip) || own.iter().all(IpAddr::is_loopback) && is_local(ip);
        if let Some((peer, _)) = peers.iter().zip(&found).find(|(_, ips)| ips.iter().any(is_own)) {
            let (peer, host) = (name(peer), config.host.as_deref().unwrap_or_default());
            return Some(format!(
                "the peer {peer} is this machine, but the node's host {host} is not in the list, so it is a store \
                 only. To make it that member of Prophet, set host to {peer}"
            ));
        }
    }
    // A peer's name may not resolve yet.
    let is_distant =
        |ips: &Vec<IpAddr>| if ips.is_empty() { bound.contains(&DEBIAN.into()) } else { !is_loopback(ips) };
    (is_loopback(&bound) && found.iter().any(is_distant)).then(|| {
        format!(
            "{} resolves to the loopback address {} here, so this node listens where its peers cannot reach it. \
             {REMEDY}",
            name(&config.addr_raft),
            bound[0]
        )
    })
}

/// The IP addresses of `host:port`; none if the name does not resolve in time.
pub async fn resolve(address: &str) -> Vec<IpAddr> {
    let found = timeout(LOOKUP_MAX, lookup_host(address)).await.ok().and_then(Result::ok);
    found.into_iter().flatten().map(|socket| socket.ip()).collect()
}

/// A node binds the first address of a name.
fn is_loopback(ips: &[IpAddr]) -> bool {
    ips.first().is_some_and(IpAddr::is_loopback)
}

fn name(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(name, _)| name)
}
