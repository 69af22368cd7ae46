//! Restricts the addresses that a node may dial. `node::join::address_change` decides when a restriction is needed, and fills
//! the list.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex, MutexGuard},
};

use super::{Channel, LinkFailure, Network, PeerVerdict, ReplyPath};
use crate::{
    types::{CallId, ClusterId, NodeToken},
    wire::{Body, JoinReply, ProphetReply, Response},
};

/// The maximum number of addresses in the list. A node has five addresses, so only a faulty peer can fill it.
const ADDRESSES_MAX: usize = 65_536;

/// The addresses (`host:port`) that this node may dial. All addresses are allowed until a list is set. Clones are cheap
/// and share the same list.
#[derive(Clone, Debug, Default)]
pub struct AllowList(Arc<Mutex<Option<BTreeSet<String>>>>);

impl AllowList {
    /// Returns a copy of the list, or `None` if all addresses are allowed.
    pub fn get(&self) -> Option<BTreeSet<String>> {
        self.lock().clone()
    }

    /// Replaces the list; `None` allows all addresses.
    pub fn set(&self, addresses: Option<BTreeSet<String>>) {
        *self.lock() = addresses;
    }

    /// Returns whether a list is set, so that dialling is restricted.
    pub fn is_set(&self) -> bool {
        self.lock().is_some()
    }

    /// Returns whether this node may dial `address`.
    pub fn allows(&self, address: &str) -> bool {
        self.lock().as_ref().is_none_or(|list| list.contains(address))
    }

    /// Adds `addresses` to the list. Does nothing if no list is set.
    pub fn add(&self, addresses: impl IntoIterator<Item = String>) {
        if let Some(list) = self.lock().as_mut() {
            list.extend(addresses.into_iter().take(ADDRESSES_MAX.saturating_sub(list.len())));
        }
    }

    fn lock(&self) -> MutexGuard<'_, Option<BTreeSet<String>>> {
        self.0.lock().expect("no holder panics")
    }
}

/// A network that dials only the addresses in an [`AllowList`]. Envelopes to other addresses are dropped silently, so a
/// caller that expects a response must check the list first.
#[derive(Clone)]
pub struct RestrictedNetwork<N> {
    network: N,
    allowed: AllowList,
}

impl<N> RestrictedNetwork<N> {
    /// Wraps `network`. All addresses are allowed initially.
    pub fn new(network: N) -> Self {
        Self { network, allowed: AllowList::default() }
    }

    /// Returns the list of addresses that this network may dial.
    pub fn allowed(&self) -> &AllowList {
        &self.allowed
    }
}

impl<N: Network> Network for RestrictedNetwork<N> {
    fn send(&self, channel: Channel, address: &str, body: Body) {
        if self.allowed.allows(address) {
            self.network.send(channel, address, body);
        }
    }

    fn withdraw(&self, channel: Channel, address: &str, call: CallId) -> bool {
        self.network.withdraw(channel, address, call)
    }

    fn reply(&self, via: &ReplyPath, mut body: Body) {
        // Remove a leader hint that is not on the list. The receiver would follow the redirect, and Prophet's metadata
        // may still contain the leader's old address.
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
