//! The guard of removals: no voter and no store goes that a group needs for a live majority.
//!
//! Repair, balance, drain and command all end in an order, and each order passes [`Prophet::may_order`] whenever it is
//! sent. Heartbeats are always a little old, so the group's leader counts once more before it proposes the removal.
//! Both count with [`keeps_live_majority`].
//!
//! Invariant: a learner is promoted only after the replicated metadata have it. So each leader of Prophet knows every
//! store that may have a voter, however old the heartbeats are that it gets.

use super::{Prophet, cluster::Cluster};
use crate::{
    planted,
    raft::keeps_live_majority,
    types::{KeyRange, Peer, PeerRole, Shard, StoreId},
    wire::{ShardHeartbeat, ShardOrder, ShardStep, StoreState},
};

/// The state of a replica by the heartbeats of its store and of its shard, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Liveness {
    /// It follows its leader, and its store reports.
    Live,
    /// It has not caught up, or has not answered a new leader yet.
    Lagging,
    /// Its store has not reported lately.
    Unheard,
    /// Its leader misses it, it is quarantined, or its store is down or gone.
    Dead,
}

impl Cluster<'_> {
    pub(super) fn liveness(&self, heartbeat: &ShardHeartbeat, peer: &Peer) -> Liveness {
        let is_in_use = matches!(self.state(peer.store), StoreState::Up | StoreState::Draining);
        let is_quarantined = self.view.is_quarantined(heartbeat.route.shard.id, peer);
        let is_heard = self.is_alive(peer.store);
        planted!(CountUnheardVoter, let is_heard = true);
        if !is_in_use || is_quarantined || heartbeat.silence(peer.replica).is_some() {
            Liveness::Dead
        } else if !is_heard {
            Liveness::Unheard
        } else if !heartbeat.caught_up.contains(&peer.replica) {
            Liveness::Lagging
        } else {
            Liveness::Live
        }
    }

    /// Whether the shard has a live majority without `leaving`.
    pub(super) fn may_remove(&self, heartbeat: &ShardHeartbeat, leaving: &Peer) -> bool {
        self.keeps_majority(heartbeat, leaving, Liveness::Live)
    }

    /// Whether the shard has a majority without `leaving`, if voters down to the state `worst` count.
    pub(super) fn keeps_majority(&self, heartbeat: &ShardHeartbeat, leaving: &Peer, worst: Liveness) -> bool {
        let shard = &heartbeat.route.shard;
        let voters: Vec<_> = shard.voters().map(|peer| peer.replica).collect();
        let counts = |replica| shard.peer(replica).is_some_and(|peer| self.liveness(heartbeat, peer) <= worst);
        keeps_live_majority(&voters, leaving.replica, counts)
    }
}

impl Prophet {
    /// Whether the next step of an operator is safe now.
    pub(super) fn may_order(&self, order: &ShardOrder) -> bool {
        let (Some(meta), Some(cluster)) = (self.meta(), self.look()) else { return false };
        match order.step {
            ShardStep::Remove(peer) => {
                let heartbeat = self.leader.view().shards.get(&order.shard);
                heartbeat.is_some_and(|heartbeat| cluster.may_remove(heartbeat, &peer))
            }
            ShardStep::Put(peer) => {
                let is_saved = meta.shards().get(&order.shard).is_some_and(|shard| shard.peer(peer.replica).is_some());
                planted!(RemoveNeededStore, let is_saved = true);
                // An operator whose store is gone ends only at the next tick.
                let is_gone = self.is_gone(peer.store);
                planted!(PromoteOnRemovedStore, let is_gone = false);
                !is_gone && (peer.role == PeerRole::Learner || is_saved)
            }
            ShardStep::Lead(_) => true,
        }
    }

    /// Refuses the removal of a store that may have a replica, or whose node Prophet needs. A removed store never
    /// returns, and its node exits.
    pub(super) fn check_store_removal(&self, store: StoreId) -> Result<(), String> {
        let meta = self.meta().ok_or("Prophet has no data yet")?;
        let known = meta.shards().values().filter(|shard| shard.peer_on(store).is_some()).count() as u64;
        let held = known.max(self.leader.view().load(store).replicas);
        if held > 0 {
            return Err(format!("{store} holds {held} replicas; drain it first"));
        }
        planted!(RemoveNeededStore, return Ok(()));
        // The new half of a split may report later than the old one, and has replicas on the same stores.
        let ranges = meta.shards().values().map(|shard| shard.range.clone()).collect();
        if !KeyRange::all().without(ranges).is_empty() {
            return Err(format!("a new shard has not reported yet, and may have a replica on {store}"));
        }
        // The metadata may lack a voter after a recovery of Prophet, or after a leader of an older build.
        if let Some(Shard { id, .. }) = meta.shards().values().find(|shard| !self.has_live_leader(shard)) {
            return Err(format!("{id} has no leader that Prophet knows of, and may have a replica on {store}"));
        }
        match meta.stores().get(&store).and_then(|info| meta.member_of(info.node)) {
            Some(member) if !self.group.has_live_majority_beside(member.id) => Err(format!(
                "the node of {store} would exit, and Prophet needs its member {0} for a majority: add members, or \
                 run `matrixkv ctl prophet remove {0}` first",
                member.name
            )),
            _ => Ok(()),
        }
    }

    /// Whether the shard has reported, from a store that still does.
    fn has_live_leader(&self, shard: &Shard) -> bool {
        let leader = self.leader.view().shards.get(&shard.id).and_then(|heartbeat| heartbeat.route.leader);
        leader.is_some_and(|leader| self.leader.view().is_alive(leader.store, self.now))
    }
}
