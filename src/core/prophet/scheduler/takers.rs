//! The stores that may take a replica. A shard looks at few of them, however many there are.

use std::collections::BTreeSet;

use crate::{prophet::cluster::Cluster, types::StoreId};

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
    /// The list at `n` has one store of each place by the first `n + 1` location labels: the one with the lowest load.
    /// The last list has all stores.
    lists: Vec<Vec<Taker>>,
}

impl Takers {
    /// From the stores with their loads, ascending.
    pub fn new(cluster: &Cluster, stores: impl Iterator<Item = (StoreId, f64)>) -> Takers {
        let all: Vec<_> = stores.enumerate().map(|(rank, (store, load))| Taker { store, load, rank }).collect();
        let one_of_each = |labels: usize| {
            let mut places = BTreeSet::new();
            let is_first =
                |taker: &Taker| places.insert(cluster.place_of(taker.store).take(labels).collect::<Vec<_>>());
            all.iter().copied().filter(is_first).collect()
        };
        let mut lists: Vec<Vec<_>> = (1..=cluster.settings.location_labels.len()).map(one_of_each).collect();
        lists.push(all);
        Takers { lists }
    }

    /// The stores to look at for a replica that shares its first `labels` with another one of its shard, and may go
    /// where it shares no more. Stores of one place by the next label are all too near or all far enough.
    pub fn sharing(&self, labels: usize) -> &[Taker] {
        &self.lists[labels]
    }

    /// The lowest load.
    pub fn least(&self) -> Option<f64> {
        self.lists.last()?.first().map(|taker| taker.load)
    }
}
