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

use matrixkv_base::{
    probe::probe,
    types::{Instant, NodeToken},
};
use matrixkv_env::{Channel, PeerIdentityMatch, Platform, Transport};

use crate::router::AddressBook;

/// The interval between checks that each outgoing connection leads to the intended node. A connection to the wrong node
/// stays open for at least this long.
const CONNECTION_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The time for which a connection stays open if its address is not in the address book. It is long enough for a join.
const UNKNOWN_PEER_DISCONNECT_DELAY: Duration = Duration::from_secs(5);

/// The open outgoing connections of this node, each with the node that responded. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct DialledPeers(Arc<Mutex<BTreeMap<(Channel, String), DialledPeer>>>);

#[derive(Clone, Copy)]
struct DialledPeer {
    node_token: NodeToken,
    connected_at: Instant,
}

impl DialledPeers {
    pub fn on_connected(&self, now: Instant, channel: Channel, address: String, node_token: NodeToken) {
        self.lock().insert((channel, address), DialledPeer { node_token, connected_at: now });
    }

    pub fn on_disconnected(&self, channel: Channel, address: &str) {
        self.lock().remove(&(channel, address.to_owned()));
    }

    /// Returns whether the connection to `address` reaches a different node than the address book lists there.
    pub fn reaches_wrong_node(&self, address_book: &AddressBook, channel: Channel, address: &str) -> bool {
        let peer = self.lock().get(&(channel, address.to_owned())).copied();
        peer.is_some_and(|peer| {
            matches!(
                check_peer(address_book, channel, address, peer.node_token),
                PeerIdentityMatch::UnexpectedNode { .. }
            )
        })
    }

    /// Periodically checks that the node at the other end of each dialled connection is the one that the address book
    /// expects at that address, and reports the result to the transport.
    pub async fn verify_peers_periodically(
        self,
        env: Platform,
        network: Transport,
        address_book: Arc<Mutex<AddressBook>>,
    ) {
        loop {
            env.sleep(CONNECTION_CHECK_INTERVAL).await;
            let peers = self.lock().clone();
            for ((channel, address), DialledPeer { node_token, connected_at }) in peers {
                let verdict = check_peer(&address_book.lock().expect("lock poisoned"), channel, &address, node_token);
                let grace = match verdict {
                    PeerIdentityMatch::Expected => Duration::ZERO,
                    PeerIdentityMatch::Unknown => UNKNOWN_PEER_DISCONNECT_DELAY,
                    PeerIdentityMatch::UnexpectedNode { .. } => CONNECTION_CHECK_INTERVAL,
                };
                if env.now().since(connected_at) >= grace {
                    probe!(
                        Fencing,
                        matches!(verdict, PeerIdentityMatch::UnexpectedNode { .. }),
                        "a connection to the wrong node is closed"
                    );
                    network.record_peer_identity_match(channel, &address, node_token, verdict);
                }
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<(Channel, String), DialledPeer>> {
        self.0.lock().expect("lock poisoned")
    }
}

fn check_peer(address_book: &AddressBook, channel: Channel, address: &str, node: NodeToken) -> PeerIdentityMatch {
    let expected: Vec<_> = address_book.nodes_at(channel, address).collect();
    if expected.is_empty() {
        return PeerIdentityMatch::Unknown;
    }
    if expected.contains(&node) {
        return PeerIdentityMatch::Expected;
    }
    let store = address_book.stores.values().find(|store| store.node == node);
    let name = store.map_or_else(|| "one with a new data folder".to_owned(), |store| store.full_name());
    PeerIdentityMatch::UnexpectedNode {
        reason: format!("another node answers there: {name}"),
        has_new_data_dir: store.is_none(),
    }
}
