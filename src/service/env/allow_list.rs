//! Limits the addresses that a node calls. `node::join::moves` decides when that is needed, and fills the list.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex, MutexGuard},
};

use super::{Channel, LinkFailure, Network, PeerVerdict, Via};
use crate::{
    types::{CallId, ClusterId, NodeToken},
    wire::{Body, JoinReply, ProphetReply, Response},
};

/// Addresses in a list. A node has five, so only a faulty peer fills the list.
const ADDRESSES_MAX: usize = 65_536;

/// The addresses (`host:port`) that this node may call: all, unless a list is set. Cheap to clone; all clones are one.
#[derive(Clone, Debug, Default)]
pub struct AllowList(Arc<Mutex<Option<BTreeSet<String>>>>);

impl AllowList {
    /// The list; `None` if all addresses are allowed.
    pub fn get(&self) -> Option<BTreeSet<String>> {
        self.lock().clone()
    }

    /// Replaces the list; `None` allows all addresses.
    pub fn set(&self, addresses: Option<BTreeSet<String>>) {
        *self.lock() = addresses;
    }

    /// Whether a list is set.
    pub fn is_set(&self) -> bool {
        self.lock().is_some()
    }

    /// Whether this node may call `address`.
    pub fn allows(&self, address: &str) -> bool {
        self.lock().as_ref().is_none_or(|list| list.contains(address))
    }

    /// Extends the list, if one is set.
    pub fn add(&self, addresses: impl IntoIterator<Item = String>) {
        if let Some(list) = self.lock().as_mut() {
            list.extend(addresses.into_iter().take(ADDRESSES_MAX.saturating_sub(list.len())));
        }
    }

    fn lock(&self) -> MutexGuard<'_, Option<BTreeSet<String>>> {
        self.0.lock().expect("no holder panics")
    }
}

/// A network that dials only the addresses of an [`AllowList`]. Other envelopes are lost without a report, so a caller
/// that waits for an answer asks the list first.
#[derive(Clone)]
pub struct Restricted<N> {
    network: N,
    allowed: AllowList,
}

impl<N> Restricted<N> {
    /// Begins with all addresses allowed.
    pub fn new(network: N) -> Self {
        Self { network, allowed: AllowList::default() }
    }

    /// The addresses that it dials.
    pub fn allowed(&self) -> &AllowList {
        &self.allowed
    }
}

impl<N: Network> Network for Restricted<N> {
    fn send(&self, channel: Channel, address: &str, body: Body) {
        if self.allowed.allows(address) {
            self.network.send(channel, address, body);
        }
    }

    fn withdraw(&self, channel: Channel, address: &str, call: CallId) -> bool {
        self.network.withdraw(channel, address, call)
    }

    fn reply(&self, via: &Via, mut body: Body) {
        // The receiver follows a redirection, and Prophet's metadata may still have its leader's old address.
        if let Body::Response { response, .. } = &mut body
            && let Response::Prophet(ProphetReply::NotLeader(leader)) | Response::Join(JoinReply::NotLeader(leader)) =
                response
        {
            leader.take_if(|leader| !self.allowed.allows(leader));
        }
        self.network.reply(via, body);
    }

    async fn leave(&self) {
        self.network.leave().await;
    }

    fn failures(&self) -> Vec<LinkFailure> {
        self.network.failures()
    }

    fn overhear(&self, cluster: ClusterId) {
        self.network.overhear(cluster);
    }

    fn judge_peer(&self, channel: Channel, address: &str, node: NodeToken, verdict: PeerVerdict) {
        self.network.judge_peer(channel, address, node, verdict);
    }
}
