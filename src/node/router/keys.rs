//! Groups keys by shard, according to the route cache, which may be stale.

use std::ops::Range;

use matrixkv_base::{buggify::buggify, mutex::lock, types::ShardId};

use super::Router;

impl Router {
    /// Returns the shard that `key` is routed to, according to the route cache.
    pub(crate) fn shard_of(&self, key: &[u8]) -> Option<ShardId> {
        lock(&self.state).route_cache.find_before(key).map(|route| route.shard.id)
    }

    /// Returns whether `first` and `last` are in the same shard, according to the route cache.
    pub(crate) fn are_in_same_shard(&self, first: &[u8], last: &[u8]) -> bool {
        lock(&self.state).route_cache.find_before(last).is_none_or(|route| *route.shard.range.start <= *first)
    }

    /// Splits the ascending `keys` into one index range per shard, according to the route cache.
    pub fn group_by_shard<K: AsRef<[u8]>, T>(&self, keys: &[(K, T)]) -> Vec<Range<usize>> {
        buggify!(Transactions, "txn-splits-unknown", keys.len() > 1, return Vec::from_iter(Some(0..keys.len())));
        let state = lock(&self.state);
        let shard = |key: &K| state.route_cache.find_before(key.as_ref()).map(|route| route.shard.id);
        let mut end = 0;
        let ranges = keys.chunk_by(|(a, _), (b, _)| shard(a) == shard(b)).map(|same| {
            end += same.len();
            end - same.len()..end
        });
        ranges.collect()
    }
}
