//! Decides which IP addresses may connect to a node that does not use TLS.

use std::{
    collections::BTreeMap,
    fmt,
    net::{IpAddr, Ipv4Addr},
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use ipnet::IpNet;
use matrixkv_env::real::{CallerFilter, UntrustedCaller};

use super::interfaces::{self, InterfaceAddress};

/// The source address that Docker Desktop uses when it forwards a connection to a published port.
const DOCKER_DESKTOP_GATEWAY: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 168, 65, 1));
/// How long the list of interfaces is cached. `docker network connect` can add interfaces while a node is running.
const INTERFACES_MAX_AGE: Duration = Duration::from_millis(100);
/// How long `ctl status` keeps reporting an untrusted address after its last connection was rejected.
const REFUSAL_MAX_AGE: Duration = Duration::from_mins(10);
/// The maximum number of rejected addresses that are remembered for `ctl status`.
const REMEMBERED_REFUSALS_MAX: usize = 32;

/// The addresses that may connect without TLS: this machine, `security.trusted-networks`, and, in our image, the
/// container's own networks.
#[derive(Debug)]
pub(super) struct TrustedCallers {
    networks: Vec<IpNet>,
    is_in_container: bool,
    /// The cached addresses of this machine, with the time at which they were read.
    interfaces: Mutex<Option<(Instant, Arc<[InterfaceAddress]>)>>,
    /// The time of the last rejected connection from each private IP address, for `ctl status`.
    last_refused_at_by_ip: Mutex<BTreeMap<IpAddr, Instant>>,
}

impl TrustedCallers {
    pub fn new(networks: Vec<IpNet>, is_in_container: bool) -> TrustedCallers {
        TrustedCallers {
            networks,
            is_in_container,
            interfaces: Mutex::default(),
            last_refused_at_by_ip: Mutex::default(),
        }
    }

    /// Returns whether `caller` may connect. `is_peer_port` distinguishes ports between nodes from client ports.
    pub fn admits(&self, caller: IpAddr, is_peer_port: bool) -> bool {
        if caller.is_loopback() || self.networks.iter().any(|network| network.contains(&caller)) {
            return true;
        }
        if self.interfaces().iter().any(|own| own.network.addr() == caller) {
            return true;
        }
        if caller == DOCKER_DESKTOP_GATEWAY && !is_peer_port && !self.container_networks().is_empty() {
            return true;
        }
        self.container_network_of(caller).is_some()
    }

    /// Returns the private subnets of this container's `veth` interfaces, which bridge and overlay networks use. Host
    /// networking, macvlan and rootless Podman use other interface types, whose subnet is the LAN and must not be
    /// trusted.
    fn container_networks(&self) -> Vec<IpNet> {
        if !self.is_in_container {
            return Vec::new();
        }
        let interfaces = self.interfaces();
        let own = interfaces.iter().filter(|own| own.is_veth && is_private(own.network.addr()));
        own.map(|own| own.network.trunc()).collect()
    }

    fn container_network_of(&self, caller: IpAddr) -> Option<IpNet> {
        self.container_networks().into_iter().find(|network| network.contains(&caller) && is_private(caller))
    }

    /// Returns this machine's addresses, from the cache if it is fresh. If the kernel query fails, the list is empty,
    /// so no caller is admitted for being on one of this machine's networks.
    fn interfaces(&self) -> Arc<[InterfaceAddress]> {
        let mut cached = self.interfaces.lock().expect("lock poisoned");
        cached.take_if(|(read_at, _)| read_at.elapsed() > INTERFACES_MAX_AGE);
        let (_, addresses) = cached.get_or_insert_with(|| {
            let listed = interfaces::list_interface_addresses().inspect_err(|error| {
                if self.is_in_container {
                    tracing::warn!("the container's networks cannot be listed, so their callers are refused: {error}");
                }
            });
            (Instant::now(), listed.unwrap_or_default().into())
        });
        addresses.clone()
    }

    /// Records a rejected caller for `ctl status`. Public addresses are skipped, since port scanners would crowd out
    /// the cluster's own clients.
    fn record_refusal(&self, caller: IpAddr) {
        let mut refusals = self.last_refused_at_by_ip.lock().expect("lock poisoned");
        refusals.retain(|known, at| *known != caller && at.elapsed() < REFUSAL_MAX_AGE);
        if is_private(caller) && refusals.len() < REMEMBERED_REFUSALS_MAX {
            refusals.insert(caller, Instant::now());
        }
    }
}

impl CallerFilter for TrustedCallers {
    fn check(&self, caller: IpAddr, local: IpAddr, is_peer_port: bool) -> Result<(), UntrustedCaller> {
        if caller == local || self.admits(caller, is_peer_port) {
            return Ok(());
        }
        self.record_refusal(caller);
        Err(UntrustedCaller(format!(
            "this node has no credentials, and does not trust the address {caller}. Nothing was done. To admit it, start \
             the nodes with --secret, or add it to security.trusted-networks"
        )))
    }

    fn is_from_another_container(&self, caller: IpAddr) -> bool {
        // The first address of a container network is not a container: Docker assigns it to the host, as the network's
        // gateway. The gateway is computed rather than read from the routing table, because that table lists only one
        // gateway even if the container is on several networks.
        let first_host = |network: IpNet| network.hosts().find(|host| *host != network.network());
        self.container_network_of(caller).is_some_and(|network| first_host(network) != Some(caller))
    }

    fn recent_refusals(&self) -> Option<String> {
        let refusals = self.last_refused_at_by_ip.lock().expect("lock poisoned");
        let recent = refusals.iter().filter(|(_, at)| at.elapsed() < REFUSAL_MAX_AGE);
        let callers = Vec::from_iter(recent.map(|(caller, _)| caller.to_string())).join(", ");
        (!callers.is_empty()).then(|| {
            format!("connections from {callers} were refused in the last ten minutes; security.trusted-networks can admit them")
        })
    }
}

impl fmt::Display for TrustedCallers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.is_in_container { "this container" } else { "this machine" })?;
        for network in self.container_networks().iter().chain(&self.networks) {
            write!(f, ", {network}")?;
        }
        Ok(())
    }
}

/// Returns whether `address` is private under RFC 1918 or RFC 4193. Link-local addresses do not count, because every
/// interface has the subnet fe80::/64. A container with host networking sees the host's `veth` interfaces, and would
/// then trust that subnet and thus the whole LAN.
fn is_private(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => address.is_private(),
        IpAddr::V6(address) => address.is_unique_local(),
    }
}
