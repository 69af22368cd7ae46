//! Shards by store, so that a question about one store does not look at all shards.

use std::collections::BTreeSet;

use crate::types::{ShardId, StoreId};

/// Shards, each under one store or several.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct ByStore(BTreeSet<(StoreId, ShardId)>);

impl ByStore {
    pub fn add(&mut self, shard: ShardId, stores: impl IntoIterator<Item = StoreId>) {
        self.0.extend(stores.into_iter().map(|store| (store, shard)));
    }

    pub fn remove(&mut self, shard: ShardId, stores: impl IntoIterator<Item = StoreId>) {
        for store in stores {
            self.0.remove(&(store, shard));
        }
    }

    /// The number of pairs of a store and a shard.
    pub fn len(&self) -> u64 {
        self.0.len() as u64
    }

    /// The shards of `store`, ascending.
    pub fn of(&self, store: StoreId) -> impl Iterator<Item = ShardId> {
        self.0.range((store, ShardId(0))..=(store, ShardId(u64::MAX))).map(|(_, shard)| *shard)
    }
}
