//! The protocols that a node serves, and their shares of its file descriptors.

use std::io;

use strum::VariantArray;

use crate::{
    config::{Config, Limits},
    env::Env,
};

/// File descriptors that no connection may use: for files, the runtime and other nodes.
const DESCRIPTORS_KEPT: usize = 80;
/// Connections to a port for tools, whose callers are few and leave after one request.
const TOOL_CONNECTIONS: usize = 16;

/// The protocol of a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::VariantArray)]
pub(crate) enum Protocol {
    Http,
    Redis,
    /// gRPC on HTTP/2, and the JSON gateway on either version of HTTP.
    Etcd,
    /// Prophet's client URL and the fault hook, which speak HTTP.
    Tool,
    /// Health, readiness and metrics over HTTP without TLS.
    Monitor,
}

impl Protocol {
    /// Whether a node with this configuration has the port.
    fn is_open(self, config: &Config) -> bool {
        match self {
            Protocol::Http | Protocol::Tool => true,
            Protocol::Redis => config.redis_addr.is_some(),
            Protocol::Etcd => config.etcd_addr.is_some(),
            Protocol::Monitor => config.monitor_addr.is_some(),
        }
    }

    /// The limit of its connections, unless that is `limits.connections-max`.
    pub(super) fn own_limit(self) -> Option<usize> {
        match self {
            Protocol::Http | Protocol::Redis | Protocol::Etcd => None,
            Protocol::Tool | Protocol::Monitor => Some(TOOL_CONNECTIONS),
        }
    }

    /// Connections beyond the limit that it takes for probes. Otherwise a supervisor would kill a node that serves.
    pub(super) fn spare_connections(self) -> usize {
        match self {
            Protocol::Http => 32,
            Protocol::Etcd | Protocol::Tool | Protocol::Monitor => 16,
            Protocol::Redis => 0,
        }
    }

    /// Whether it closes an idle connection after `limits.header-timeout`. Pools of HTTP clients expect that, and read
    /// the time from the header `Keep-Alive`. Those of Redis and etcd would send their next write across the close.
    pub(super) fn closes_idle_connections(self) -> bool {
        match self {
            Protocol::Http | Protocol::Tool | Protocol::Monitor => true,
            Protocol::Redis | Protocol::Etcd => false,
        }
    }

    /// Whether the port closes while the node is cut off. A client of Sentinel asks for the master only when its
    /// connection breaks, and Lettuce and node-redis then ask only the first sentinel that takes their connection.
    pub(super) fn closes_when_cut_off(self) -> bool {
        self == Protocol::Redis
    }

    #[allow(clippy::disallowed_methods, reason = "this is the one place")]
    pub(super) async fn listen<E: Env>(self, env: &E, address: &str) -> io::Result<E::Listener> {
        match self {
            Protocol::Http | Protocol::Tool => env.listen(address).await,
            Protocol::Redis => env.listen_to_redis(address).await,
            Protocol::Etcd => env.listen_to_etcd(address).await,
            Protocol::Monitor => env.listen_without_tls(address).await,
        }
    }
}

/// The limits of clients under which all ports together leave enough file descriptors to the rest of a node.
#[derive(Debug, PartialEq, Eq)]
pub struct DescriptorShares {
    /// For each port.
    pub connections_max: usize,
    /// A watch over HTTP keeps its descriptor, and counts as no connection.
    pub watchers_max: usize,
}

impl DescriptorShares {
    /// The limits of `config`, lowered as far as a process with so many `descriptors` needs it.
    pub fn of(config: &Config, descriptors: usize) -> DescriptorShares {
        let (mut ports, mut free) = (0, descriptors.saturating_sub(DESCRIPTORS_KEPT));
        for protocol in Protocol::VARIANTS.iter().filter(|protocol| protocol.is_open(config)) {
            free = free.saturating_sub(protocol.spare_connections() + protocol.own_limit().unwrap_or_default());
            ports += usize::from(protocol.own_limit().is_none());
        }
        let Limits { connections_max, watchers_max, .. } = config.limits;
        let for_watchers = watchers_max.min(free / if ports == 1 { 2 } else { 4 });
        let connections_max = connections_max.min((free - for_watchers) / ports).max(1);
        DescriptorShares {
            connections_max,
            watchers_max: watchers_max.min(free.saturating_sub(connections_max * ports)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_ports_leave_the_kept_descriptors() {
        for (has_redis, has_etcd) in [(false, false), (true, false), (false, true), (true, true)] {
            let address = |is_open: bool| is_open.then(String::new);
            let config = Config { redis_addr: address(has_redis), etcd_addr: address(has_etcd), ..Config::default() };
            for descriptors in [256, 1024, 4096, 20_000] {
                let shares = DescriptorShares::of(&config, descriptors);
                let open = Protocol::VARIANTS.iter().filter(|protocol| protocol.is_open(&config));
                let full =
                    open.map(|port| port.own_limit().unwrap_or(shares.connections_max) + port.spare_connections());
                assert!(full.sum::<usize>() + shares.watchers_max + DESCRIPTORS_KEPT <= descriptors, "{shares:?}");
                assert!(shares.connections_max >= 16 && shares.watchers_max >= 16, "{shares:?}");
            }
        }
    }
}
