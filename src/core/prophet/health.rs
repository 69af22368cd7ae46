//! Prophet's contribution to a health check of the cluster. Each request scans all shards.

use super::{
    Prophet,
    checker::{CheckResult, replicas},
    operator::OperatorKind,
};
use crate::{
    health::NodeResponsiveness,
    types::{PeerRole, ShardId, StoreId},
    wire::{ProphetHealthView, StoreInfo, StoreState},
};

impl Prophet {
    pub(super) fn health_view(&self) -> ProphetHealthView {
        let meta = self.cluster_metadata().expect("a leader that serves requests has metadata");
        ProphetHealthView {
            routes: self.routes(),
            stores: self.stores(),
            members: meta.members(),
            silent_members: self.group.status().unresponsive_replicas,
            settings: meta.settings().clone(),
            repairs_in_progress: self
                .is_ready_to_schedule()
                .then(|| self.leader_state.view().operators.count(OperatorKind::Repair)),
            first_unrepairable_shard: self.first_unrepairable_shard(),
        }
    }

    /// Returns the first shard whose repair needs an administrator, with the reason. Skips shards that only wait for an
    /// operator slot, a snapshot or a store's first heartbeat, since those are repaired automatically.
    fn first_unrepairable_shard(&self) -> Option<(ShardId, String)> {
        let cluster = self.scheduling_view()?;
        let is_usable = |store: &&StoreInfo| {
            store.state == StoreState::Up && self.store_responsiveness(store.id) == NodeResponsiveness::Responsive
        };
        let candidates: Vec<StoreId> = cluster.stores.values().filter(is_usable).map(|store| store.id).collect();
        self.leader_state
            .view()
            .blocked_repairs
            .keys()
            .filter_map(|shard| self.leader_state.view().shards.get(shard))
            .find_map(|heartbeat| {
                let shard = &heartbeat.route.shard;
                let has_learner = shard.peers.iter().any(|peer| peer.role == PeerRole::Learner);
                // A shard with a surplus voter can be repaired without a store for a new replica: the surplus voter is
                // simply removed once the others have caught up.
                let has_surplus = shard.voters().count() > cluster.settings.max_replicas;
                let can_host =
                    |store: &StoreId| shard.peer_on(*store).is_none() && cluster.has_space_for(shard, *store);
                let can_be_repaired = has_learner || has_surplus || candidates.iter().any(can_host);
                if can_be_repaired && cluster.settings.repair_limit > 0 {
                    return None;
                }
                let CheckResult::Blocked(reason) = replicas::check_replicas(&cluster, heartbeat) else { return None };
                Some((shard.id, reason))
            })
    }

    /// Returns whether the store's heartbeats are arriving. A new leader treats every store as if it had sent one at
    /// the election.
    pub(super) fn store_responsiveness(&self, store: StoreId) -> NodeResponsiveness {
        let silence = self.leader_state.view().time_since_heartbeat(store, self.now);
        let known = self.cluster_metadata().and_then(|meta| meta.stores().get(&store));
        let is_silent = known.is_none_or(|known| silence > known.heartbeat_timeout());
        if is_silent { NodeResponsiveness::Unresponsive(Some(silence)) } else { NodeResponsiveness::Responsive }
    }
}
