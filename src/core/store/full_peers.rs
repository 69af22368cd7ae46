//! Tracks which other stores have reported a full disk. Even a leader with free space rejects a write if no quorum has
//! space for it. Otherwise writes would use up the followers' reserve, and then not even a deletion could commit.
//!
//! Prophet has this information too, but its responses reach a leader too rarely: a reserve can fill in seconds.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    types::{Peer, Shard, StoreId},
    wire::Fullness,
};

/// The stores that are short of disk space, each with its fullness and the tick of its last report.
#[derive(Default)]
pub(super) struct StoresLowOnDisk(BTreeMap<StoreId, (Fullness, u64)>);

impl StoresLowOnDisk {
    pub fn record(&mut self, store: StoreId, fullness: Fullness, tick: u64) {
        if fullness == Fullness::HasSpace {
            self.0.remove(&store);
        } else {
            self.0.insert(store, (fullness, tick));
        }
    }

    /// Drops the reports received before `tick`. Reports must expire, because the message that a disk has space again
    /// may be lost.
    pub fn expire_before(&mut self, tick: u64) {
        self.0.retain(|_, (_, reported_at)| *reported_at >= tick);
    }

    /// Checks whether a quorum of `shard` has disk space. If not, returns the store of one voter whose disk is at least
    /// as full as `threshold`. `silent` holds the stores that are currently unresponsive.
    pub fn store_blocking_quorum(
        &self,
        shard: &Shard,
        threshold: Fullness,
        silent: &BTreeSet<StoreId>,
    ) -> Option<StoreId> {
        let is_at = |peer: &Peer, threshold: Fullness| {
            self.0.get(&peer.store).is_some_and(|(fullness, _)| *fullness >= threshold)
        };
        let full = shard.voters().find(|peer| is_at(peer, threshold))?;
        // Count unresponsive stores as lacking space only once some voter's disk is so full that it drops entries.
        // Until then, a full follower may use its disk reserve to keep the shard writable while another node restarts.
        let counts_silent = shard.voters().any(|peer| is_at(peer, Fullness::DropsRaftEntries));
        let lacking =
            shard.voters().filter(|peer| is_at(peer, threshold) || counts_silent && silent.contains(&peer.store));
        (2 * lacking.count() >= shard.voters().count()).then_some(full.store)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Epoch, KeyRange, PeerRole, ReplicaId, ShardId};

    #[test]
    fn writes_are_blocked_only_if_no_quorum_has_space() {
        let peer = |id| Peer { replica: ReplicaId(id), store: StoreId(id), role: PeerRole::Voter };
        let peers = [1, 2, 3].map(peer).into();
        let shard = Shard { id: ShardId(7), range: KeyRange::all(), epoch: Epoch::FIRST, peers };
        let refused = |full: &StoresLowOnDisk, silent: &[u64]| {
            let silent = silent.iter().copied().map(StoreId).collect();
            [Fullness::Full, Fullness::DropsRaftEntries]
                .map(|threshold| full.store_blocking_quorum(&shard, threshold, &silent).is_some())
        };
        let mut full = StoresLowOnDisk::default();
        full.record(StoreId(2), Fullness::Full, 0);
        assert_eq!([refused(&full, &[]), refused(&full, &[3])], [[false; 2]; 2]);
        full.record(StoreId(2), Fullness::DropsRaftEntries, 5);
        assert_eq!([refused(&full, &[]), refused(&full, &[3])], [[false; 2], [true; 2]]);
        full.record(StoreId(3), Fullness::Full, 4);
        assert_eq!(refused(&full, &[]), [true, false]);
        full.expire_before(5);
        assert_eq!(refused(&full, &[]), [false; 2]);
    }
}
