//! The full disks of other stores, as they report them. A leader with space refuses the writes that a majority has no
//! space for. Otherwise they would use up the reserve of its followers, and then no deletion could be committed either.
//!
//! Prophet knows this too, but a leader hears from it too seldom: a reserve fills in seconds.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    types::{Peer, Shard, StoreId},
    wire::Fullness,
};

/// The stores that lack space, each with the tick of its last report.
#[derive(Default)]
pub(super) struct FullPeers(BTreeMap<StoreId, (Fullness, u64)>);

impl FullPeers {
    pub fn hear(&mut self, store: StoreId, fullness: Fullness, tick: u64) {
        if fullness == Fullness::HasSpace {
            self.0.remove(&store);
        } else {
            self.0.insert(store, (fullness, tick));
        }
    }

    /// Forgets the reports from before `tick`. The message that says that a disk has space again may be lost.
    pub fn forget_before(&mut self, tick: u64) {
        self.0.retain(|_, (_, heard)| *heard >= tick);
    }

    /// A store of `shard` that is at least so full, if such stores leave it no majority.
    pub fn obstacle(&self, shard: &Shard, least: Fullness, silent: &BTreeSet<StoreId>) -> Option<StoreId> {
        let is_at =
            |peer: &Peer, least: Fullness| self.0.get(&peer.store).is_some_and(|(fullness, _)| *fullness >= least);
        let full = shard.voters().find(|peer| is_at(peer, least))?;
        // While another node restarts, a follower may use its reserve.
        let counts_silent = shard.voters().any(|peer| is_at(peer, Fullness::DropsEntries));
        let lacking = shard.voters().filter(|peer| is_at(peer, least) || counts_silent && silent.contains(&peer.store));
        (2 * lacking.count() >= shard.voters().count()).then_some(full.store)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Epoch, KeyRange, PeerRole, ReplicaId, ShardId};

    #[test]
    fn only_a_majority_without_space_is_an_obstacle() {
        let peer = |id| Peer { replica: ReplicaId(id), store: StoreId(id), role: PeerRole::Voter };
        let peers = [1, 2, 3].map(peer).into();
        let shard = Shard { id: ShardId(7), range: KeyRange::all(), epoch: Epoch::FIRST, peers };
        let refused = |full: &FullPeers, silent: &[u64]| {
            let silent = silent.iter().copied().map(StoreId).collect();
            [Fullness::Full, Fullness::DropsEntries].map(|least| full.obstacle(&shard, least, &silent).is_some())
        };
        let mut full = FullPeers::default();
        full.hear(StoreId(2), Fullness::Full, 0);
        assert_eq!([refused(&full, &[]), refused(&full, &[3])], [[false; 2]; 2]);
        full.hear(StoreId(2), Fullness::DropsEntries, 5);
        assert_eq!([refused(&full, &[]), refused(&full, &[3])], [[false; 2], [true; 2]]);
        full.hear(StoreId(3), Fullness::Full, 4);
        assert_eq!(refused(&full, &[]), [true, false]);
        full.forget_before(5);
        assert_eq!(refused(&full, &[]), [false; 2]);
    }
}
