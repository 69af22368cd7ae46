//! The addresses of the nodes, and the configuration that an administrator gives them.

use matrixkv::{config::Config, node::NodeOptions};
use serde::{Deserialize, Serialize};

use super::World;
use crate::knobs::{Knobs, Place};

/// How far `change_ports` shifts a node's ports. A node uses fewer ports than this, so old and new ones do not overlap.
const NEXT_PORTS: u16 = 10;

/// Offsets from the HTTP port of a Prophet member's client URL and peer URL.
const CLIENT_PORT: u16 = 4;
const PEER_PORT: u16 = 5;

/// Offset from the HTTP port of a port on which nothing listens.
const UNUSED_PORT: u16 = 9;

/// Offset from the HTTP port of a port that no client and no other node knows.
const HIDDEN_PORT: u16 = 6;

/// An address that a node advertises.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Advertised {
    /// That of raft messages.
    Raft,
    /// That of requests.
    Client,
}

impl Advertised {
    /// Returns the configuration key of this address.
    pub fn key(self) -> &'static str {
        match self {
            Advertised::Raft => "addr-advertise-raft",
            Advertised::Client => "addr-advertise-client",
        }
    }
}

impl World {
    fn place(&self, node: usize) -> Place {
        Place { port: self.nodes()[node].port, ..Place::simulated(self.0.first + node) }
    }

    /// Returns the HTTP address of `node`.
    pub fn http_address(&self, node: usize) -> String {
        self.address(node, 0)
    }

    /// Returns the address in the client URL of the Prophet member on `node`.
    pub fn member_address(&self, node: usize) -> String {
        self.address(node, CLIENT_PORT)
    }

    /// Makes `node` unreachable for clients from its next start. Other nodes can still reach it.
    pub(crate) fn hide(&self, node: usize) {
        let address = self.address(node, HIDDEN_PORT);
        self.configure(node, move |NodeOptions { config, http_address, .. }| {
            (config.redis_addr, config.etcd_addr, config.monitor_addr) = (None, None, None);
            http_address.clone_from(&address);
        });
    }

    /// Returns the name by which the cluster knows `node`.
    pub fn name(&self, node: usize) -> String {
        if self.nodes()[node].edits.is_empty() { Knobs::host(node) } else { self.options(node).config.prophet.name }
    }

    /// Returns the options with which `node` would start now.
    pub(crate) fn options(&self, node: usize) -> NodeOptions {
        let (config, http_address) = (self.config(node), self.http_address(node));
        let slot = &self.nodes()[node];
        let mut options = NodeOptions { config, http_address, newest_supported_version: slot.build(self.knobs()) };
        slot.edits.iter().for_each(|edit| edit(&mut options));
        options
    }

    fn address(&self, node: usize, behind_http: u16) -> String {
        let Place { host, port, .. } = self.place(node);
        format!("{host}:{}", port + behind_http)
    }

    /// Returns the configuration with which `node` would start now.
    pub fn config(&self, node: usize) -> Config {
        let mut config = self.0.knobs.config(node, &|node| self.place(node));
        if self.0.knobs.has_users {
            let Place { bind, port, .. } = self.place(node);
            config.monitor_addr = Some(crate::knobs::monitor_address(&format!("{bind}:{port}")));
        }
        if !self.nodes()[node].may_found {
            config.prophet.embed_etcd.initial_cluster_state = "existing".into();
        }
        if node == 0 && self.nodes()[node].joins {
            let url = |member| format!("http://{}", self.address(member, PEER_PORT));
            config.prophet.embed_etcd.join = (1..self.0.knobs.prophet_nodes).map(url).collect();
        }
        match self.wrong_address(node) {
            Some(Advertised::Raft) => config.addr_advertise_raft = self.address(node, UNUSED_PORT),
            Some(Advertised::Client) => config.addr_advertise_client = self.address(node, UNUSED_PORT),
            None => {}
        }
        config
    }

    /// Returns which address `node` advertises although nothing listens on it, if any.
    pub fn wrong_address(&self, node: usize) -> Option<Advertised> {
        self.nodes()[node].wrong_address
    }

    /// Makes `node` advertise a wrong `address` from its next start. `None` restores the correct addresses.
    pub fn advertise_wrongly(&self, node: usize, address: Option<Advertised>) {
        self.nodes()[node].wrong_address = address;
    }

    /// Moves `node` to new ports from its next start. Every node that starts later is configured with the new ports.
    pub fn change_ports(&self, node: usize) {
        let slot = &mut self.nodes()[node];
        slot.port += NEXT_PORTS;
        // A simulated disk cannot prove that it is not a copy, so even the first member must list members to join.
        slot.joins = true;
    }

    /// Configures `node`, from its next start, to join an existing cluster and never bootstrap one.
    pub fn forbid_founding(&self, node: usize) {
        self.nodes()[node].may_found = false;
    }
}
