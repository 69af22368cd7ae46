//! Closes the inter-node ports of a single node that has users, but neither TLS nor a trusted network. Such a node is
//! called *sealed*.
//!
//! Prophet admits no second node to such a cluster. But the identity that a peer presents when it connects is not
//! authenticated, so any program could claim to be a store of the cluster, or this very node, and then read keys
//! without a token. A sealed node therefore accepts only requests to join or register, which Prophet rejects with
//! advice on what to configure. It calls its own Prophet locally instead of over the network.

use std::sync::{Arc, Mutex};

use matrixkv_base::{mutex::lock, types::NodeToken};
use tokio::sync::watch;

use crate::{
    access::AccessControl,
    router::{AddressBook, DiscoveredMembers},
};

/// The state that decides whether the node is sealed, which means that it rejects requests from other nodes. A single
/// node with users but neither TLS nor a trusted network does so, because it cannot authenticate them.
#[derive(Clone)]
pub(crate) struct PeerAdmission {
    pub trusts_peers: bool,
    pub own_node_token: NodeToken,
    pub access: Arc<AccessControl>,
    pub address_book: Arc<Mutex<AddressBook>>,
    /// Prophet's members according to this node's replica, which may be ahead of the address book.
    pub discovered_members: watch::Receiver<DiscoveredMembers>,
}

impl PeerAdmission {
    /// Returns whether the node is *sealed*, and so accepts only join and register requests on its inter-node ports. It
    /// is sealed while it has users, does not trust its peers, and is the only node in its cluster.
    pub fn is_closed_to_other_nodes(&self) -> bool {
        if self.trusts_peers || !self.access.has_users() {
            return false;
        }
        let address_book = lock(&self.address_book);
        !address_book.members.is_empty()
            && address_book
                .stores
                .values()
                .all(|store| store.node == self.own_node_token || store.state.is_lost_or_removed())
            && address_book
                .members
                .iter()
                .chain(&self.discovered_members.borrow().members)
                .all(|member| member.node == self.own_node_token)
    }
}
