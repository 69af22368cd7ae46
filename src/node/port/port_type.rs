//! The types of ports that a node opens, and how its file descriptors are divided between them.

use std::io;

use matrixkv_base::config::{Config, Limits};
use matrixkv_env::{Listener, Platform, PortKind};
use strum::VariantArray;

/// File descriptors that client connections may not use. They are reserved for files, the runtime and connections to
/// other nodes.
const RESERVED_DESCRIPTORS: usize = 80;
/// The connection limit of the monitoring port, and of the HTTP port on which nodes discover Prophet's members. Both
/// have few clients, which disconnect after one request.
const TOOL_CONNECTIONS_MAX: usize = 16;

/// The type of a port, which decides how it limits, times out and guards its connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::VariantArray)]
pub enum PortType {
    /// The HTTP API for clients.
    Http,
    /// The Redis protocol.
    Redis,
    /// etcd's API: gRPC over HTTP/2, and its JSON gateway over either HTTP version.
    Etcd,
    /// Prophet's client URL, where other nodes discover Prophet's members over HTTP.
    Tool,
    /// Health, readiness and metrics over HTTP without TLS.
    Monitor,
}

impl PortType {
    /// Returns whether a node with this configuration opens a port for the protocol.
    fn is_enabled(self, config: &Config) -> bool {
        match self {
            PortType::Http | PortType::Tool => true,
            PortType::Redis => config.redis_addr.is_some(),
            PortType::Etcd => config.etcd_addr.is_some(),
            PortType::Monitor => config.monitor_addr.is_some(),
        }
    }

    /// Returns the port's fixed connection limit, or `None` if `limits.connections-max` applies.
    pub(super) fn fixed_connection_limit(self) -> Option<usize> {
        match self {
            PortType::Http | PortType::Redis | PortType::Etcd => None,
            PortType::Tool | PortType::Monitor => Some(TOOL_CONNECTIONS_MAX),
        }
    }

    /// Returns how many spare connections the port accepts beyond its limit, for health probes. Without them, a
    /// supervisor would kill a node that is merely busy.
    pub(super) fn spare_connections_max(self) -> usize {
        match self {
            PortType::Http => 32,
            PortType::Etcd | PortType::Tool | PortType::Monitor => 16,
            PortType::Redis => 0,
        }
    }

    /// Returns whether the port closes idle connections after `limits.header-timeout`. HTTP connection pools expect
    /// that, and read the timeout from the `Keep-Alive` header. Redis and etcd clients do not, so their next write
    /// would race with the close.
    pub(super) fn closes_idle_connections(self) -> bool {
        match self {
            PortType::Http | PortType::Tool | PortType::Monitor => true,
            PortType::Redis | PortType::Etcd => false,
        }
    }

    /// Returns whether the port closes while the node is cut off from the cluster, to make clients fail over. A Redis
    /// Sentinel client looks up the master only when its connection breaks, and Lettuce and node-redis then query only
    /// the first sentinel that accepts their connection.
    pub(super) fn closes_when_isolated(self) -> bool {
        self == PortType::Redis
    }

    #[allow(clippy::disallowed_methods, reason = "this is the one place")]
    pub(super) async fn listen(self, env: &Platform, address: &str) -> io::Result<Box<dyn Listener>> {
        let kind = match self {
            PortType::Http | PortType::Tool => PortKind::Http,
            PortType::Redis => PortKind::Redis,
            PortType::Etcd => PortKind::Etcd,
            PortType::Monitor => PortKind::Monitor,
        };
        env.listen(address, kind).await
    }
}

/// Connection and watcher limits under which all ports together leave enough file descriptors for the rest of the node.
#[derive(Debug, PartialEq, Eq)]
pub struct FileDescriptorLimits {
    /// Maximum number of connections on each port.
    pub connections_max: usize,
    /// Maximum number of watchers. An HTTP watch holds a file descriptor, but does not count as a connection.
    pub watchers_max: usize,
}

impl FileDescriptorLimits {
    /// Returns the limits in `config`, lowered as far as needed for a process that may open `descriptors` files.
    pub fn of(config: &Config, descriptors: usize) -> FileDescriptorLimits {
        let mut ports = 0;
        let mut free = descriptors.saturating_sub(RESERVED_DESCRIPTORS);
        for port_type in PortType::VARIANTS.iter().filter(|port_type| port_type.is_enabled(config)) {
            free = free.saturating_sub(
                port_type.spare_connections_max() + port_type.fixed_connection_limit().unwrap_or_default(),
            );
            ports += usize::from(port_type.fixed_connection_limit().is_none());
        }
        let Limits { connections_max, watchers_max, .. } = config.limits;
        let for_watchers = watchers_max.min(free / if ports == 1 { 2 } else { 4 });
        let connections_max = connections_max.min((free - for_watchers) / ports).max(1);
        FileDescriptorLimits {
            connections_max,
            watchers_max: watchers_max.min(free.saturating_sub(connections_max * ports)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_at_their_connection_limits_leave_the_reserved_file_descriptors() {
        for (has_redis, has_etcd) in [(false, false), (true, false), (false, true), (true, true)] {
            let address = |is_open: bool| is_open.then(String::new);
            let config = Config { redis_addr: address(has_redis), etcd_addr: address(has_etcd), ..Config::default() };
            for descriptors in [256, 1024, 4096, 20_000] {
                let shares = FileDescriptorLimits::of(&config, descriptors);
                let open = PortType::VARIANTS.iter().filter(|port_type| port_type.is_enabled(&config));
                let full = open.map(|port| {
                    port.fixed_connection_limit().unwrap_or(shares.connections_max) + port.spare_connections_max()
                });
                assert!(full.sum::<usize>() + shares.watchers_max + RESERVED_DESCRIPTORS <= descriptors, "{shares:?}");
                assert!(shares.connections_max >= 16 && shares.watchers_max >= 16, "{shares:?}");
            }
        }
    }
}
