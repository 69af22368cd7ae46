//! Safety checks for removals: never remove a voter or a store that a raft group needs for a live quorum.
//!
//! Repairs, balancing, drains and admin commands all result in operator commands, and each of those is checked by
//! [`Prophet::is_operator_command_safe`] every time it is sent. Heartbeats are always slightly stale, so the shard's
//! leader checks again before it proposes the removal. Both checks use [`keeps_live_majority`].
//!
//! Invariant: a learner is promoted only after the replicated metadata contains it. Every Prophet leader therefore
//! knows all stores that may have a voter, however stale the heartbeats it receives.

use super::{
    Prophet,
    cluster::{Cluster, Liveness},
};
use crate::{
    Rejection, planted,
    raft::keeps_live_majority,
    types::{KeyRange, Peer, PeerRole, Shard, StoreId},
    wire::{OperatorCommand, ShardHeartbeat, ShardStep},
};

impl Cluster<'_> {
    /// Whether the shard keeps a live quorum after removing `leaving`.
    pub(super) fn may_remove(&self, heartbeat: &ShardHeartbeat, leaving: &Peer) -> bool {
        self.keeps_quorum_without(heartbeat, leaving, Liveness::Live)
    }

    /// Whether the shard keeps a quorum after removing `leaving`, counting the voters whose liveness is no worse than
    /// `worst`.
    pub(super) fn keeps_quorum_without(&self, heartbeat: &ShardHeartbeat, leaving: &Peer, worst: Liveness) -> bool {
        let shard = &heartbeat.route.shard;
        let voters: Vec<_> = shard.voters().map(|peer| peer.replica).collect();
        let counts = |replica| shard.peer(replica).is_some_and(|peer| self.liveness(heartbeat, peer) <= worst);
        keeps_live_majority(&voters, leaving.replica, counts)
    }
}

impl Prophet {
    /// Whether the operator step in `command` is safe to send now. A removal must leave a live quorum, and a learner is
    /// promoted only once the replicated metadata lists it.
    pub(super) fn is_operator_command_safe(&self, command: &OperatorCommand) -> bool {
        let (Some(meta), Some(cluster)) = (self.cluster_metadata(), self.scheduling_view()) else { return false };
        match command.step {
            ShardStep::Remove(peer) => {
                let heartbeat = self.leader_state.view().shards.get(&command.shard);
                heartbeat.is_some_and(|heartbeat| cluster.may_remove(heartbeat, &peer))
            }
            ShardStep::PutPeer(peer) => {
                let is_saved =
                    meta.shards().get(&command.shard).is_some_and(|shard| shard.peer(peer.replica).is_some());
                planted!(RemoveNeededStore, let is_saved = true);
                // Never add or promote a replica on a lost or removed store. Such an operator is cancelled, but only at
                // the next tick.
                let is_gone = self.is_store_lost_or_removed(peer.store);
                planted!(PromoteOnRemovedStore, let is_gone = false);
                !is_gone && (peer.role == PeerRole::Learner || is_saved)
            }
            ShardStep::TransferLeader(_) => true,
        }
    }

    /// Rejects the removal of a store that may still have a replica, or whose node Prophet needs for its own quorum.
    /// Removal is permanent, and makes the store's node exit.
    pub(super) fn check_store_removal(&self, store: StoreId) -> Result<(), Rejection> {
        let meta = self.cluster_metadata().ok_or("Prophet has no metadata yet")?;
        let known = meta.shards().values().filter(|shard| shard.peer_on(store).is_some()).count() as u64;
        let replicas = known.max(self.leader_state.view().store_load(store).replicas);
        if replicas > 0 {
            return Err(Rejection(format!("{store} holds {replicas} replicas; drain it first")));
        }
        planted!(RemoveNeededStore, return Ok(()));
        // If the known shards do not cover the whole key space, the new shard of a split has not reported to Prophet
        // yet. That shard may have a replica on this store.
        let ranges = meta.shards().values().map(|shard| shard.range.clone()).collect();
        if !KeyRange::all().subtract(ranges).is_empty() {
            return Err(Rejection(format!("a new shard has not reported yet, and may have a replica on {store}")));
        }
        // Require a live leader for every shard, since only its heartbeats prove where the replicas are. The metadata
        // may lack a voter after a recovery of Prophet, or if an older build wrote it.
        if let Some(Shard { id, .. }) = meta.shards().values().find(|shard| !self.has_live_leader(shard)) {
            return Err(Rejection(format!(
                "{id} has no leader that Prophet knows of, and may have a replica on {store}"
            )));
        }
        match meta.stores().get(&store).and_then(|info| meta.member_of(info.node)) {
            Some(member) if !self.group.has_live_quorum_without(member.id) => Err(Rejection(format!(
                "the node of {store} would exit, and Prophet needs its member {0} for a majority: add members, or \
                 run `matrixkv ctl prophet remove {0}` first",
                member.name
            ))),
            _ => Ok(()),
        }
    }

    /// Whether the shard has reported a leader whose store is still sending heartbeats.
    fn has_live_leader(&self, shard: &Shard) -> bool {
        let leader = self.leader_state.view().shards.get(&shard.id).and_then(|heartbeat| heartbeat.route.leader);
        leader.is_some_and(|leader| self.leader_state.view().is_alive(leader.store, self.now))
    }
}
