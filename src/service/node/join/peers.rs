//! Checks the nodes at dialled addresses against the address book. After a restart, a stale DNS name may resolve to
//! another node of the same cluster. That connection works, so the name would otherwise never be resolved again.
//!
//! Such a connection is closed after a short delay rather than rejected. The address book may be the one that is wrong,
//! and Prophet's members find each other through any node that responds at an old address.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use crate::{
    env::{Channel, Env, Network, PeerVerdict},
    planted,
    probe::probe,
    router::AddressBook,
    types::{Instant, NodeToken},
};

/// The interval at which connections are checked. A connection to the wrong node stays open for at least this long.
const JUDGE_EVERY: Duration = Duration::from_secs(1);
/// The time for which a connection stays open if its address is not in the address book. It is long enough for a join.
const UNKNOWN_FOR: Duration = Duration::from_secs(5);

/// The open outgoing connections of this node, each with the node that responded. Cheap to clone.
#[derive(Clone, Default)]
pub(in crate::node) struct Peers(Arc<Mutex<BTreeMap<(Channel, String), Peer>>>);

#[derive(Clone, Copy)]
struct Peer {
    node: NodeToken,
    since: Instant,
}

impl Peers {
    pub fn up(&self, now: Instant, channel: Channel, address: String, node: NodeToken) {
        self.lock().insert((channel, address), Peer { node, since: now });
    }

    pub fn lost(&self, channel: Channel, address: &str) {
        self.lock().remove(&(channel, address.to_owned()));
    }

    /// Returns whether the connection to `address` reaches a different node than the address book lists there.
    pub fn is_wrong(&self, address_book: &AddressBook, channel: Channel, address: &str) -> bool {
        let peer = self.lock().get(&(channel, address.to_owned())).copied();
        peer.is_some_and(|peer| matches!(judge(address_book, channel, address, peer.node), PeerVerdict::Wrong { .. }))
    }

    /// Periodically checks each connection against the address book, and reports the verdict to the network.
    pub async fn watch<E: Env>(self, env: E, network: impl Network, address_book: Arc<Mutex<AddressBook>>) {
        loop {
            planted!(KeepWrongPeer, return);
            env.sleep(JUDGE_EVERY).await;
            let peers = self.lock().clone();
            for ((channel, address), Peer { node, since }) in peers {
                let verdict = judge(&address_book.lock().expect("no holder panics"), channel, &address, node);
                let grace = match verdict {
                    PeerVerdict::Expected => Duration::ZERO,
                    PeerVerdict::Unknown => UNKNOWN_FOR,
                    PeerVerdict::Wrong { .. } => JUDGE_EVERY,
                };
                if env.now().since(since) >= grace {
                    probe!(
                        Admission,
                        matches!(verdict, PeerVerdict::Wrong { .. }),
                        "a connection to the wrong node is closed"
                    );
                    network.judge_peer(channel, &address, node, verdict);
                }
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<(Channel, String), Peer>> {
        self.0.lock().expect("no holder panics")
    }
}

fn judge(address_book: &AddressBook, channel: Channel, address: &str, node: NodeToken) -> PeerVerdict {
    let expected: Vec<_> = address_book.nodes_at(channel, address).collect();
    if expected.is_empty() {
        return PeerVerdict::Unknown;
    }
    if expected.contains(&node) {
        return PeerVerdict::Expected;
    }
    let store = address_book.stores.values().find(|store| store.node == node);
    let name = store.map_or_else(|| "one with a new data folder".to_owned(), |store| store.full_name());
    PeerVerdict::Wrong { why: format!("another node answers there: {name}"), has_new_folder: store.is_none() }
}
