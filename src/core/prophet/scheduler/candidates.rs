//! Candidate target stores for replica moves, indexed so that each shard examines only a few of them even in a large
//! cluster.

use std::collections::BTreeSet;

use super::other_replica_stores;
use crate::{
    prophet::cluster::{Cluster, SpaceLevel},
    types::StoreId,
    wire::ShardHeartbeat,
};

/// A store that can accept replicas.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReplicaTargetStore {
    pub store: StoreId,
    pub load: f64,
    /// The store's position among all candidates, in ascending order of load.
    pub load_rank: usize,
}

/// The stores that can accept replicas, in ascending order of load.
pub(super) struct ReplicaTargetCandidates {
    /// Short lists of target stores, so that a search need not examine every store. List `n` groups the stores by
    /// capacity and by their first `n + 1` location labels, and has only the least loaded store of each group. If that
    /// store may lack space for a shard, the next one of its group is listed too. The last list has all stores.
    shortlists_by_label_depth: Vec<Vec<ReplicaTargetStore>>,
}

impl ReplicaTargetCandidates {
    /// Builds the candidate lists from (store, load) pairs, best target first: in ascending order of load, at least
    /// among stores with the same space level.
    pub fn new(cluster: &Cluster, stores: impl Iterator<Item = (StoreId, f64)>) -> ReplicaTargetCandidates {
        let all: Vec<_> = stores
            .enumerate()
            .map(|(load_rank, (store, load))| ReplicaTargetStore { store, load, load_rank })
            .collect();
        let one_of_each = |labels: usize| {
            let mut covered = BTreeSet::new();
            let is_first = |ReplicaTargetStore { store, .. }: &ReplicaTargetStore| {
                let location: Vec<_> = cluster.location_of(*store).take(labels).collect();
                let group = (location, cluster.view.stores.get(store).map(|report| report.info.disk_capacity_bytes));
                if cluster.space_level_after_add(*store, cluster.settings.shard_capacity) == SpaceLevel::Ample {
                    covered.insert(group)
                } else {
                    !covered.contains(&group)
                }
            };
            all.iter().copied().filter(is_first).collect()
        };
        let mut shortlists_by_label_depth: Vec<Vec<_>> =
            (1..=cluster.location_labels().len()).map(one_of_each).collect();
        shortlists_by_label_depth.push(all);
        ReplicaTargetCandidates { shortlists_by_label_depth }
    }

    /// Returns a short list of stores to which the shard's replica on `source` could move. A move must not reduce the
    /// replica's isolation, by location labels, from the shard's other replicas. For example, if the replica is alone
    /// in its zone, only a target's zone decides whether it qualifies, so the least loaded stores of each zone suffice.
    pub fn for_shard(&self, cluster: &Cluster, heartbeat: &ShardHeartbeat, source: StoreId) -> &[ReplicaTargetStore] {
        &self.shortlists_by_label_depth
            [cluster.location_labels().len() - cluster.isolation_level(source, other_replica_stores(heartbeat, source))]
    }

    /// Returns the load of the first candidate, or `None` if there are no candidates.
    pub fn lowest_load(&self) -> Option<f64> {
        self.shortlists_by_label_depth.last()?.first().map(|target| target.load)
    }
}
