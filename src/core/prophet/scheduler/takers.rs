//! The stores that may take a replica. A shard looks at few of them, however many there are.

use std::collections::BTreeSet;

use super::others;
use crate::{
    prophet::cluster::{Cluster, Space},
    types::StoreId,
    wire::ShardHeartbeat,
};

/// A store that takes replicas.
#[derive(Clone, Copy, Debug)]
pub(super) struct Taker {
    pub store: StoreId,
    pub load: f64,
    /// Its place among all takers, the one with the lowest load first.
    pub rank: usize,
}

/// Stores that take replicas, by load.
pub(super) struct Takers {
    /// The list at `n` has one store of each capacity and place by the first `n + 1` location labels: the one with the
    /// lowest load. A store that may lack the space for a shard stands for no other. The last list has all stores.
    lists: Vec<Vec<Taker>>,
}

impl Takers {
    /// From the stores with their loads, ascending.
    pub fn new(cluster: &Cluster, stores: impl Iterator<Item = (StoreId, f64)>) -> Takers {
        let all: Vec<_> = stores.enumerate().map(|(rank, (store, load))| Taker { store, load, rank }).collect();
        let one_of_each = |labels: usize| {
            let mut covered = BTreeSet::new();
            let is_first = |Taker { store, .. }: &Taker| {
                let place: Vec<_> = cluster.place_of(*store).take(labels).collect();
                let kind = (place, cluster.view.stores.get(store).map(|heard| heard.info.capacity));
                if cluster.space_with(*store, cluster.settings.shard_capacity) == Space::Ample {
                    covered.insert(kind)
                } else {
                    !covered.contains(&kind)
                }
            };
            all.iter().copied().filter(is_first).collect()
        };
        let mut lists: Vec<Vec<_>> = (1..=cluster.location_labels().len()).map(one_of_each).collect();
        lists.push(all);
        Takers { lists }
    }

    /// The stores to look at for the shard's replica on `giver`. It shares its first labels with another replica, and may
    /// go where it shares no more. Stores of one place by the next label are all too near or all far enough.
    pub fn of(&self, cluster: &Cluster, heartbeat: &ShardHeartbeat, giver: StoreId) -> &[Taker] {
        &self.lists[cluster.location_labels().len() - cluster.isolation(giver, others(heartbeat, giver))]
    }

    /// The lowest load.
    pub fn least(&self) -> Option<f64> {
        self.lists.last()?.first().map(|taker| taker.load)
    }
}
