//! The number of shards that two stores share. Balance prefers moves that keep replicas on few sets of stores
//! (copysets): a store's raft messages then batch, and few pairs of lost stores take the majority of a shard.

use std::collections::BTreeMap;

use crate::types::{Shard, StoreId};

/// Shared shards by pair of stores, the lower id first. No count is zero.
#[derive(Clone, Debug, Default)]
pub(super) struct Partners(BTreeMap<(StoreId, StoreId), u64>);

impl Partners {
    pub fn add(&mut self, shard: &Shard) {
        for pair in pairs(shard) {
            *self.0.entry(pair).or_default() += 1;
        }
    }

    /// Takes back [`Self::add`] of the same descriptor.
    pub fn remove(&mut self, shard: &Shard) {
        for pair in pairs(shard) {
            let count = self.0.get_mut(&pair).expect("the shard was added with these peers");
            *count -= 1;
            if *count == 0 {
                self.0.remove(&pair);
            }
        }
    }

    /// The shards that `store` shares with each of `others`, added up.
    pub fn affinity(&self, store: StoreId, others: &[StoreId]) -> i64 {
        let shared = |other: &StoreId| self.0.get(&(store.min(*other), store.max(*other))).copied().unwrap_or(0);
        others.iter().map(shared).sum::<u64>() as i64
    }
}

fn pairs(shard: &Shard) -> impl Iterator<Item = (StoreId, StoreId)> {
    let stores = || shard.peers.iter().map(|peer| peer.store);
    stores().flat_map(move |low| stores().filter(move |high| low < *high).map(move |high| (low, high)))
}
