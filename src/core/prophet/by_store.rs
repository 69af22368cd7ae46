//! An index of shards by store, so that a query about one store does not scan all shards.

use std::collections::BTreeSet;

use crate::types::{ShardId, StoreId};

/// An index from stores to shards. A shard may be listed under several stores.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct ShardsByStore(BTreeSet<(StoreId, ShardId)>);

impl ShardsByStore {
    pub fn add(&mut self, shard: ShardId, stores: impl IntoIterator<Item = StoreId>) {
        self.0.extend(stores.into_iter().map(|store| (store, shard)));
    }

    pub fn remove(&mut self, shard: ShardId, stores: impl IntoIterator<Item = StoreId>) {
        for store in stores {
            self.0.remove(&(store, shard));
        }
    }

    /// Returns the number of (store, shard) pairs in the index.
    pub fn len(&self) -> u64 {
        self.0.len() as u64
    }

    /// Returns the shards listed under `store`, in ascending order.
    pub fn shards_of(&self, store: StoreId) -> impl Iterator<Item = ShardId> {
        self.0.range((store, ShardId(0))..=(store, ShardId(u64::MAX))).map(|(_, shard)| *shard)
    }
}
