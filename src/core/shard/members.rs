//! Applies membership changes. A replica joins as a learner, is promoted to a voter on the same store, and is
//! eventually removed. A change that is based on a stale `conf_ver` is a no-op.

use super::{ApplySideEffect, KvMachine, Reply};
use crate::types::{Peer, PeerRole, ReplicaId};

impl KvMachine {
    pub(super) fn change_peer(&mut self, conf_ver: u64, peer: Peer) -> Reply {
        if conf_ver != self.shard.epoch.conf_ver || !self.can_take_role(peer) {
            return Reply::StaleEpoch(self.shard.clone());
        }
        self.shard.peers.retain(|old| old.replica != peer.replica);
        self.shard.peers.push(peer);
        self.shard.peers.sort_by_key(|peer| peer.replica);
        self.finish_membership_change(None)
    }

    pub(super) fn remove_peer(&mut self, conf_ver: u64, replica: ReplicaId) -> Reply {
        let Some(removed) = self.shard.peer(replica).copied().filter(|peer| self.can_remove(peer)) else {
            return Reply::StaleEpoch(self.shard.clone());
        };
        if conf_ver != self.shard.epoch.conf_ver {
            return Reply::StaleEpoch(self.shard.clone());
        }
        self.shard.peers.retain(|peer| peer.replica != replica);
        self.finish_membership_change(Some(removed))
    }

    fn finish_membership_change(&mut self, removed: Option<Peer>) -> Reply {
        self.shard.epoch.conf_ver += 1;
        self.events.push(ApplySideEffect::DescriptorChanged { shard: self.shard.clone(), removed });
        Reply::DescriptorChanged(self.shard.clone())
    }

    /// Returns whether `peer` may be removed. The last voter may not.
    fn can_remove(&self, peer: &Peer) -> bool {
        peer.role == PeerRole::Learner || self.shard.voters().count() > 1
    }

    /// Returns whether `peer` may take its role. A new replica must join as a learner, on a store without a replica of
    /// this shard, and only an existing learner on the same store can become a voter.
    fn can_take_role(&self, peer: Peer) -> bool {
        match peer.role {
            PeerRole::Learner => self.shard.peer(peer.replica).is_none() && self.shard.peer_on(peer.store).is_none(),
            PeerRole::Voter => self
                .shard
                .peer(peer.replica)
                .is_some_and(|old| old.role == PeerRole::Learner && old.store == peer.store),
        }
    }
}
