//! Tracks how many shards each pair of stores has in common. Balancing prefers moves that keep replicas on few sets of
//! stores (copysets). Raft messages then batch better, and fewer two-store failures cost a shard its quorum.

use std::collections::BTreeMap;

use crate::types::{Shard, StoreId};

/// The number of shards that each pair of stores has in common, keyed with the lower store id first. Zero counts are
/// removed.
#[derive(Clone, Debug, Default)]
pub(super) struct SharedShardCounts(BTreeMap<(StoreId, StoreId), u64>);

impl SharedShardCounts {
    pub fn add_shard(&mut self, shard: &Shard) {
        for pair in store_pairs(shard) {
            *self.0.entry(pair).or_default() += 1;
        }
    }

    /// Undoes [`Self::add_shard`]. `shard` must have the same peers as when it was added.
    pub fn remove_shard(&mut self, shard: &Shard) {
        for pair in store_pairs(shard) {
            let count = self.0.get_mut(&pair).expect("the shard was added with these peers");
            *count -= 1;
            if *count == 0 {
                self.0.remove(&pair);
            }
        }
    }

    /// Returns the sum of the number of shards that `store` has in common with each of `others`.
    pub fn total_shards_shared_with(&self, store: StoreId, others: &[StoreId]) -> i64 {
        let shared = |other: &StoreId| self.0.get(&(store.min(*other), store.max(*other))).copied().unwrap_or(0);
        others.iter().map(shared).sum::<u64>() as i64
    }
}

fn store_pairs(shard: &Shard) -> impl Iterator<Item = (StoreId, StoreId)> {
    let stores = || shard.peers.iter().map(|peer| peer.store);
    stores().flat_map(move |low| stores().filter(move |high| low < *high).map(move |high| (low, high)))
}
