//! Detects mistakes in `host` and `peers` that only show up when the names are resolved on this machine.

use std::{net::IpAddr, time::Duration};

use futures_util::future::{join, join_all};
use matrixkv_base::config::{Config, host_port_from_url};
use tokio::{net::lookup_host, time::timeout};

const DNS_TIMEOUT: Duration = Duration::from_secs(2);

/// The loopback address that Debian and Ubuntu assign to the machine's own host name in `/etc/hosts`.
const DEBIAN_HOSTNAME_IP: [u8; 4] = [127, 0, 1, 1];

const HOSTS_FILE_HINT: &str = "Give that name the machine's own address in /etc/hosts, or set bind to 0.0.0.0";

/// Returns a warning that describes the likely mistake and its fix, or `None` if the addresses look right.
pub async fn misconfigured_address_warning(config: &Config) -> Option<String> {
    let urls = config.prophet.external_etcd.iter().chain(&config.prophet.embed_etcd.join);
    let peers: Vec<_> = urls.filter_map(|url| host_port_from_url(url).ok()).collect();
    let is_store = !config.peers.is_empty() && !config.prophet.prophet_node;
    if peers.is_empty() {
        return None;
    }
    let (bound, own) = join(resolve(&config.addr_raft), resolve(&config.addr_advertise_raft)).await;
    let own_name = host_name(&config.addr_advertise_raft);
    let is_elsewhere = bound.first().is_some_and(|ip| !ip.is_loopback() && !ip.is_unspecified());
    if is_elsewhere && is_loopback(&own) && own_name.parse::<IpAddr>().is_err() {
        return Some(format!(
            "{own_name} resolves to the loopback address {} here, where this node does not listen, so it cannot reach \
             itself. {HOSTS_FILE_HINT}",
            own[0]
        ));
    }
    if !is_store && !is_loopback(&bound) {
        return None;
    }
    let found = join_all(peers.iter().map(|peer| resolve(peer))).await;
    // Warn if this node runs on the machine of a configured peer but is not a Prophet member, since it was probably
    // meant to be that peer. Skip the check if the node's own host name did not resolve in time, because its machine is
    // then unknown.
    if is_store && !own.is_empty() {
        // A peer is on this machine if it resolves to one of the addresses of this node's own host name. If that host
        // name resolves only to loopback, a peer at any other address of this machine counts too. Otherwise the
        // machine's other addresses are ignored, because a node with its own distinct address may be a deliberate
        // second node on the machine of a Prophet member.
        let is_local = |ip: &IpAddr| !ip.is_loopback() && std::net::UdpSocket::bind((*ip, 0)).is_ok();
        let is_own = |ip: &IpAddr| own.contains(ip) || own.iter().all(IpAddr::is_loopback) && is_local(ip);
        if let Some((peer, _)) = peers.iter().zip(&found).find(|(_, ips)| ips.iter().any(is_own)) {
            let peer = host_name(peer);
            let host = config.host.as_deref().unwrap_or_default();
            return Some(format!(
                "the peer {peer} is this machine, but the node's host {host} is not in the list, so it is a store \
                 only. To make it that member of Prophet, set host to {peer}"
            ));
        }
    }
    // A peer whose name does not resolve yet may or may not be on another machine. Assume that it is only if this node
    // binds 127.0.1.1. Debian maps the machine's own host name to that address, so the node probably listens on
    // loopback by accident.
    let is_distant =
        |ips: &Vec<IpAddr>| if ips.is_empty() { bound.contains(&DEBIAN_HOSTNAME_IP.into()) } else { !is_loopback(ips) };
    (is_loopback(&bound) && found.iter().any(is_distant)).then(|| {
        format!(
            "{} resolves to the loopback address {} here, so this node listens where its peers cannot reach it. \
             {HOSTS_FILE_HINT}",
            host_name(&config.addr_raft),
            bound[0]
        )
    })
}

/// Resolves `host:port` to IP addresses. Returns an empty list if the lookup fails or times out.
pub async fn resolve(address: &str) -> Vec<IpAddr> {
    let found = timeout(DNS_TIMEOUT, lookup_host(address)).await.ok().and_then(Result::ok);
    found.into_iter().flatten().map(|socket| socket.ip()).collect()
}

/// Returns whether the first of `ips` is a loopback address. Only the first matters, because a node binds that one.
fn is_loopback(ips: &[IpAddr]) -> bool {
    ips.first().is_some_and(IpAddr::is_loopback)
}

fn host_name(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(name, _)| name)
}
