//! The route cache, which maps keys to shards and their leaders. Entries may be stale, and responses correct them.
//!
//! Invariant: the ranges in the cache never overlap (asserted).

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    sync::Arc,
};

use matrixkv_base::{
    invariant::invariant,
    types::{KeyRange, ReplicaId, ShardId, ShardRoute, SortKey},
};

/// A node's cache of shard routes, indexed by start key.
#[derive(Clone, Debug, Default)]
pub struct RouteCache {
    routes: BTreeMap<SortKey, Arc<ShardRoute>>,
    start_keys: BTreeMap<ShardId, Vec<u8>>,
    /// Shards whose cached leader was inferred from the fact that it served a request. Such a response carries no term,
    /// so the leader may belong to a later term than the one in the cached route.
    shards_with_inferred_leader: BTreeSet<ShardId>,
}

impl RouteCache {
    /// Returns the cached route of the shard that contains `key`.
    pub fn find(&self, key: &[u8]) -> Option<&ShardRoute> {
        self.find_before(key).filter(|route| route.shard.range.contains(key))
    }

    /// Returns the cached route with the highest start key at or before `key`. Its shard need not contain `key`, for
    /// example if a split has since moved the key to a new shard.
    pub fn find_before(&self, key: &[u8]) -> Option<&ShardRoute> {
        self.find_arc_at_or_before(key).map(Arc::as_ref)
    }

    /// Returns the cached route with the highest start key at or before `key`, like [`Self::find_before`], but as an
    /// `Arc` so that a request can keep it.
    pub(super) fn find_arc_at_or_before(&self, key: &[u8]) -> Option<&Arc<ShardRoute>> {
        self.routes.range(..=SortKey::new(key)).next_back().map(|(_, route)| route)
    }

    /// Returns the range of the cached shard that contains `key`, or else the gap between cached shards that contains
    /// it.
    pub(crate) fn enclosing_shard_or_gap(&self, key: &[u8]) -> KeyRange {
        let before = self.find_before(key).map(|route| &route.shard.range);
        if let Some(range) = before.filter(|range| range.contains(key)) {
            return range.clone();
        }
        let after = self.routes.range::<[u8], _>((Bound::Excluded(key), Bound::Unbounded)).next();
        KeyRange {
            start: before.map(|range| range.end.clone()).unwrap_or_default(),
            end: after.map(|(start, _)| start.to_vec()).unwrap_or_default(),
        }
    }

    /// Returns the last known shard boundary in `range`, or the start of `range` if there is none.
    pub(super) fn last_shard_boundary_in(&self, range: &KeyRange) -> Vec<u8> {
        let end = if range.end.is_empty() { Bound::Unbounded } else { Bound::Excluded(&range.end[..]) };
        let last = self.routes.range::<[u8], _>((Bound::Unbounded, end)).next_back().map(|(_, route)| route);
        let boundaries = last.into_iter().flat_map(|route| [&route.shard.range.start, &route.shard.range.end]);
        boundaries.filter(|boundary| range.contains(boundary)).max().unwrap_or(&range.start).clone()
    }

    /// Splits `range` at all known shard boundaries.
    pub(crate) fn split_at_boundaries(&self, range: &KeyRange) -> Vec<KeyRange> {
        let boundaries = self.overlapping(range).flat_map(|route| [&route.shard.range.start, &route.shard.range.end]);
        range.split_at_keys(&boundaries.cloned().collect::<Vec<_>>())
    }

    /// Returns all routes in key order. A route's leader is omitted if it was only inferred from the fact that it
    /// served a request, because it may be the leader of a later term than the one in the route.
    pub fn all(&self) -> Vec<ShardRoute> {
        let without_inferred_leader = |route: &Arc<ShardRoute>| {
            let leader = route.leader.filter(|_| !self.shards_with_inferred_leader.contains(&route.shard.id));
            ShardRoute { leader, ..ShardRoute::clone(route) }
        };
        self.routes.values().map(without_inferred_leader).collect()
    }

    /// Returns the highest number of times that any cached shard was recovered from a permanent loss of its quorum, as
    /// recorded in its epoch.
    pub fn highest_quorum_loss_count(&self) -> u64 {
        self.routes.values().map(|route| route.shard.epoch.quorum_loss_count()).max().unwrap_or(0)
    }

    /// Returns whether the cache is empty.
    pub fn is_empty(&self) -> bool {
        self.routes.is_empty()
    }

    fn overlapping<'a>(&'a self, range: &'a KeyRange) -> impl Iterator<Item = &'a ShardRoute> {
        let before = self.routes.range::<[u8], _>((Bound::Unbounded, Bound::Excluded(&range.start[..]))).next_back();
        let from = self.routes.range::<[u8], _>((Bound::Included(&range.start[..]), Bound::Unbounded));
        let from = from.take_while(|(start, _)| range.end.is_empty() || ***start < *range.end);
        before.into_iter().chain(from).map(|(_, route)| &**route).filter(|route| route.shard.range.overlaps(range))
    }

    /// Inserts `route` and evicts the routes that it overlaps, unless one of them is newer. Returns whether the cache
    /// changed.
    pub fn insert_if_newer(&mut self, route: &ShardRoute) -> bool {
        if self.shards_with_inferred_leader.contains(&route.shard.id)
            && self.find(&route.shard.range.start) == Some(route)
        {
            self.shards_with_inferred_leader.remove(&route.shard.id);
        }
        if self.overlapping(&route.shard.range).any(|known| is_newer_route(known, route) || known == route) {
            return false;
        }
        let overlapping: Vec<_> = self.overlapping(&route.shard.range).map(|other| other.shard.id).collect();
        overlapping.into_iter().for_each(|other| self.forget(other));
        // Also remove the same shard's previous route, which may cover other keys and so not be among the overlapping
        // routes.
        self.forget(route.shard.id);
        self.start_keys.insert(route.shard.id, route.shard.range.start.clone());
        self.routes.insert(SortKey::new(&route.shard.range.start), Arc::new(route.clone()));
        invariant!(
            self.routes.values().is_sorted_by(|a, b| !a.shard.range.overlaps(&b.shard.range)),
            "cached routes overlap after inserting the route of {}",
            route.shard.id
        );
        invariant!(
            self.start_keys.len() == self.routes.len(),
            "the route cache's indexes by shard and by key disagree"
        );
        true
    }

    /// Returns whether the cache has the same shard descriptor and term as `route`, ignoring the leader.
    pub(super) fn has_same_shard_and_term(&self, route: &ShardRoute) -> bool {
        self.find(&route.shard.range.start).is_some_and(|known| known.shard == route.shard && known.term == route.term)
    }

    /// Records that `replica` responded as the leader of `shard`, but only if no leader is cached. The response carries
    /// no raft term, so there is no way to tell whether it is newer than a cached leader.
    pub(super) fn record_leader(&mut self, shard: ShardId, replica: ReplicaId) {
        let route = self.start_keys.get(&shard).and_then(|start| self.routes.get_mut(&start[..]));
        if let Some(route) = route.filter(|route| route.leader.is_none()) {
            let route = Arc::make_mut(route);
            route.leader = route.shard.peer(replica).copied();
            self.shards_with_inferred_leader.insert(shard);
        }
    }

    /// Clears the cached leader of `shard`, because it did not respond or is no longer the leader.
    pub fn forget_leader(&mut self, shard: ShardId) {
        let route = self.start_keys.get(&shard).and_then(|start| self.routes.get_mut(&start[..]));
        if let Some(route) = route {
            Arc::make_mut(route).leader = None;
        }
    }

    /// Removes the route of `shard` from the cache.
    pub fn forget(&mut self, shard: ShardId) {
        self.shards_with_inferred_leader.remove(&shard);
        if let Some(start) = self.start_keys.remove(&shard) {
            self.routes.remove(&start[..]);
        }
    }
}

/// Returns whether the `known` route is newer than `new`, by epoch and then by term. In the same term, a route with a
/// leader wins.
fn is_newer_route(known: &ShardRoute, new: &ShardRoute) -> bool {
    let ours = known.shard.epoch;
    let theirs = new.shard.epoch;
    if ours.version != theirs.version {
        return ours.version > theirs.version;
    }
    if ours.conf_ver != theirs.conf_ver {
        return ours.conf_ver > theirs.conf_ver;
    }
    known.term > new.term || known.term == new.term && known.leader.is_some() && new.leader.is_none()
}

#[cfg(test)]
mod tests {
    use matrixkv_base::types::{Epoch, KeyRange, Peer, PeerRole, ReplicaId, Shard, StoreId};

    use super::*;

    fn route(id: u64, start: &str, end: &str, version: u64, term: u64, leader: Option<u64>) -> ShardRoute {
        let range = KeyRange { start: start.into(), end: end.into() };
        let peer = |id| Peer { replica: ReplicaId(id), store: StoreId(id), role: PeerRole::Voter };
        let shard =
            Shard { id: ShardId(id), range, epoch: Epoch { conf_ver: 1, version }, peers: vec![peer(1), peer(2)] };
        ShardRoute { shard, leader: leader.map(peer), term }
    }

    #[test]
    fn a_newer_shard_replaces_all_that_it_overlaps() {
        let mut cache = RouteCache::default();
        assert!(cache.insert_if_newer(&route(1, "", "", 1, 5, Some(1))));
        assert!(cache.insert_if_newer(&route(2, "m", "", 2, 6, Some(2))));
        assert_eq!(cache.find(b"z").unwrap().shard.id, ShardId(2));
        assert!(cache.find(b"a").is_none(), "the route from before the split is evicted");
        assert!(cache.insert_if_newer(&route(1, "", "m", 2, 5, Some(1))));
        assert!(!cache.insert_if_newer(&route(1, "", "", 1, 9, Some(1))), "an older range never comes back");
        assert_eq!(cache.find(b"a").unwrap().shard.id, ShardId(1));
        cache.forget(ShardId(2));
        assert!(cache.find(b"z").is_none());
        assert_eq!(cache.find_before(b"z").unwrap().shard.id, ShardId(1), "it had the key before it was split");
    }

    #[test]
    fn stale_route_of_a_merged_shard_is_not_cached_again() {
        let mut cache = RouteCache::default();
        let right = route(2, "m", "t", 2, 9, Some(2));
        assert!(cache.insert_if_newer(&route(1, "", "m", 2, 5, Some(1))) && cache.insert_if_newer(&right));
        assert!(cache.insert_if_newer(&route(1, "", "t", 3, 5, Some(1))));
        assert!(!cache.insert_if_newer(&right));
        assert_eq!(cache.all().len(), 1);
    }

    #[test]
    fn a_range_is_split_at_shards_and_at_the_gaps_between_them() {
        let mut cache = RouteCache::default();
        cache.insert_if_newer(&route(1, "c", "f", 1, 5, None));
        cache.insert_if_newer(&route(2, "m", "t", 1, 5, None));
        let range = |(start, end): (&str, &str)| KeyRange { start: start.into(), end: end.into() };
        let pieces = [("", "c"), ("c", "f"), ("f", "m"), ("m", "t"), ("t", "")].map(range);
        assert_eq!(cache.split_at_boundaries(&KeyRange::all()), pieces);
        assert_eq!([b"a", b"d", b"f", b"m", b"z"].map(|key| cache.enclosing_shard_or_gap(key)), pieces);
        for (keys, boundary) in
            [(("", ""), "t"), (("", "t"), "m"), (("", "m"), "f"), (("d", "e"), "d"), (("", "c"), "")]
        {
            assert_eq!(cache.last_shard_boundary_in(&range(keys)), boundary.as_bytes(), "{keys:?}");
        }
        assert_eq!(cache.split_at_boundaries(&range(("d", "g"))), [("d", "f"), ("f", "g")].map(range));
    }

    #[test]
    fn a_responding_replica_replaces_only_an_unknown_leader() {
        let mut cache = RouteCache::default();
        cache.insert_if_newer(&route(1, "", "", 1, 5, None));
        let leaders = [3, 2, 1].map(|replica| {
            cache.record_leader(ShardId(1), ReplicaId(replica));
            cache.find(b"k").unwrap().leader.map(|leader| leader.replica.0)
        });
        assert_eq!(leaders, [None, Some(2), Some(2)]);
        assert_eq!(cache.all(), [route(1, "", "", 1, 5, None)], "it may lead in a later term");
        cache.insert_if_newer(&route(1, "", "", 1, 5, Some(2)));
        assert_eq!(cache.all(), [route(1, "", "", 1, 5, Some(2))]);
    }

    #[test]
    fn within_an_epoch_the_higher_term_and_a_known_leader_win() {
        let mut cache = RouteCache::default();
        assert!(cache.insert_if_newer(&route(1, "", "", 1, 5, Some(1))));
        assert!(!cache.insert_if_newer(&route(1, "", "", 1, 5, None)));
        assert!(!cache.insert_if_newer(&route(1, "", "", 1, 4, Some(2))));
        assert!(cache.insert_if_newer(&route(1, "", "", 1, 6, Some(2))));
        cache.forget_leader(ShardId(1));
        assert!(cache.find(b"k").unwrap().leader.is_none());
        assert!(cache.insert_if_newer(&route(1, "", "", 1, 6, Some(2))));
    }
}
