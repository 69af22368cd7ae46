//! Where the nodes are, and what an administrator writes into their configuration files.

use matrixkv::{config::Config, node::NodeOptions};
use serde::{Deserialize, Serialize};

use super::World;
use crate::knobs::{Knobs, Place};

/// How far the next ports of a node are from its last ones. It has fewer.
const NEXT_PORTS: u16 = 10;

/// How far the ports of a member of Prophet are from the HTTP port: that of its client URL, and that of its peer URL.
const CLIENT_PORT: u16 = 4;
const PEER_PORT: u16 = 5;

/// How far a port at which nothing listens is from the HTTP port.
const UNUSED_PORT: u16 = 9;

/// The same for a port that no client and no other node knows.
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
    /// Its key in the configuration.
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

    /// Where `node` serves HTTP.
    pub fn http_address(&self, node: usize) -> String {
        self.address(node, 0)
    }

    /// Where the member of Prophet on `node` has its client URL.
    pub fn member_address(&self, node: usize) -> String {
        self.address(node, CLIENT_PORT)
    }

    /// No client finds the ports of `node` from its next start on. The other nodes do.
    pub(crate) fn hide(&self, node: usize) {
        let address = self.address(node, HIDDEN_PORT);
        self.configure(node, move |NodeOptions { config, http_address, .. }| {
            (config.redis_addr, config.etcd_addr, config.monitor_addr) = (None, None, None);
            http_address.clone_from(&address);
        });
    }

    /// The name by which the cluster knows `node`.
    pub fn name(&self, node: usize) -> String {
        if self.nodes()[node].edits.is_empty() { Knobs::host(node) } else { self.options(node).config.prophet.name }
    }

    /// The options with which `node` would start now.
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

    /// The configuration with which `node` would start now.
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

    /// The address at which nothing listens although the configuration of `node` advertises it.
    pub fn wrong_address(&self, node: usize) -> Option<Advertised> {
        self.nodes()[node].wrong_address
    }

    /// `node` has this address wrong from its next start on, or none.
    pub fn advertise_wrongly(&self, node: usize, address: Option<Advertised>) {
        self.nodes()[node].wrong_address = address;
    }

    /// `node` is at other ports from its next start on. The configuration of each node that starts later names them.
    pub fn change_ports(&self, node: usize) {
        let slot = &mut self.nodes()[node];
        slot.port += NEXT_PORTS;
        // A simulated disk cannot prove that it is no copy, so the first member must name others.
        slot.joins = true;
    }

    /// The configuration of `node` says from its next start on that its cluster exists.
    pub fn forbid_founding(&self, node: usize) {
        self.nodes()[node].may_found = false;
    }
}
