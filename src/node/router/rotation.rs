//! Chooses a replica to try while a shard's leader is unknown, avoiding stores that recently failed to respond. A write
//! to such a store may wait until its deadline and have an unknown outcome, whereas a healthy replica redirects to the
//! leader immediately.

use std::{collections::BTreeMap, time::Duration};

use matrixkv_base::types::{Instant, Peer, StoreId};

/// How long a store is avoided after it failed to respond to a request.
const UNRESPONSIVE_STORE_AVOID_DURATION: Duration = Duration::from_secs(30);
/// A request skips the stores that recently failed to respond until it has made this many attempts per replica. It then
/// tries those stores too, because they may be the only ones that know the shard's route.
const UNRESPONSIVE_STORE_SKIP_ROUNDS: usize = 2;

/// Round-robin choice of a replica. All requests share the counter, so that those with short deadlines do not all start
/// at the same replica.
#[derive(Default)]
pub(super) struct ReplicaRotation {
    round_robin_counter: usize,
    avoided_until: BTreeMap<StoreId, Instant>,
}

impl ReplicaRotation {
    /// Avoids `store` for [`UNRESPONSIVE_STORE_AVOID_DURATION`], because it did not respond to a request.
    pub fn avoid_store(&mut self, store: StoreId, now: Instant) {
        self.avoided_until.insert(store, now + UNRESPONSIVE_STORE_AVOID_DURATION);
    }

    /// Returns whether `store` is being avoided because it recently failed to respond.
    pub fn is_store_avoided(&self, store: StoreId) -> bool {
        self.avoided_until.contains_key(&store)
    }

    /// Returns the next replica for a request that has already made `attempts` attempts.
    pub fn next_replica(&mut self, peers: &[Peer], attempts: u32, now: Instant) -> Option<Peer> {
        self.round_robin_counter = self.round_robin_counter.wrapping_add(1);
        self.avoided_until.retain(|_, until| *until > now);
        let healthy: Vec<_> =
            peers.iter().copied().filter(|peer| !self.avoided_until.contains_key(&peer.store)).collect();
        let includes_avoided = healthy.is_empty() || attempts as usize >= UNRESPONSIVE_STORE_SKIP_ROUNDS * peers.len();
        let choice = if includes_avoided { peers } else { &healthy };
        choice.get(self.round_robin_counter.checked_rem(choice.len())?).copied()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use matrixkv_base::types::{PeerRole, ReplicaId};

    use super::*;

    #[test]
    fn an_unresponsive_store_is_tried_last() {
        let peers = [1, 2, 3].map(|id| Peer { replica: ReplicaId(id), store: StoreId(id), role: PeerRole::Voter });
        let mut rotation = ReplicaRotation::default();
        let now = Instant::default();
        rotation.avoid_store(StoreId(2), now);
        let mut chosen = |peers: &[Peer], attempts, now| -> BTreeSet<_> {
            (0..3).map(|_| rotation.next_replica(peers, attempts, now).unwrap().store.0).collect()
        };
        assert_eq!(chosen(&peers, 5, now), [1, 3].into());
        assert_eq!(chosen(&peers, 6, now), [1, 2, 3].into());
        assert_eq!(chosen(&peers[1..2], 0, now), [2].into());
        assert_eq!(chosen(&peers, 0, now + UNRESPONSIVE_STORE_AVOID_DURATION), [1, 2, 3].into());
    }
}
