//! The route cache: which shard has a key, and its leader. It may be wrong, and answers correct it.
//!
//! Invariant: the ranges in the cache never overlap (asserted).

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    sync::Arc,
};

use crate::{
    invariant::invariant,
    types::{KeyRange, ReplicaId, ShardId, ShardRoute, SortKey},
};

/// Routes by the start of their range.
#[derive(Clone, Debug, Default)]
pub struct RouteCache {
    routes: BTreeMap<SortKey, Arc<ShardRoute>>,
    starts: BTreeMap<ShardId, Vec<u8>>,
    /// Shards whose leader is known from an answer only, and may have a later term than the route.
    without_term: BTreeSet<ShardId>,
}

impl RouteCache {
    /// The shard that holds `key`, as far as known.
    pub fn find(&self, key: &[u8]) -> Option<&ShardRoute> {
        self.find_before(key).filter(|route| route.shard.range.contains(key))
    }

    /// The shard before a key without a known shard. It had the key if it was split since.
    pub fn find_before(&self, key: &[u8]) -> Option<&ShardRoute> {
        self.share_before(key).map(Arc::as_ref)
    }

    /// As [`Self::find_before`], for a request that keeps the route.
    pub(super) fn share_before(&self, key: &[u8]) -> Option<&Arc<ShardRoute>> {
        self.routes.range(..=SortKey::new(key)).next_back().map(|(_, route)| route)
    }

    /// The keys of the shard that holds `key`; without one, the keys between the known shards.
    pub(crate) fn around(&self, key: &[u8]) -> KeyRange {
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

    /// The last known shard boundary in `range`, or else its start.
    pub(super) fn last_boundary(&self, range: &KeyRange) -> Vec<u8> {
        let end = if range.end.is_empty() { Bound::Unbounded } else { Bound::Excluded(&range.end[..]) };
        let last = self.routes.range::<[u8], _>((Bound::Unbounded, end)).next_back().map(|(_, route)| route);
        let boundaries = last.into_iter().flat_map(|route| [&route.shard.range.start, &route.shard.range.end]);
        boundaries.filter(|boundary| range.contains(boundary)).max().unwrap_or(&range.start).clone()
    }

    /// `range`, cut at all known boundaries.
    pub(crate) fn cut(&self, range: &KeyRange) -> Vec<KeyRange> {
        let boundaries = self.rivals(range).flat_map(|route| [&route.shard.range.start, &route.shard.range.end]);
        range.cut(&boundaries.cloned().collect::<Vec<_>>())
    }

    /// All routes, by range. Each names a leader only together with that leader's term.
    pub fn all(&self) -> Vec<ShardRoute> {
        let shown = |route: &Arc<ShardRoute>| {
            let leader = route.leader.filter(|_| !self.without_term.contains(&route.shard.id));
            ShardRoute { leader, ..ShardRoute::clone(route) }
        };
        self.routes.values().map(shown).collect()
    }

    /// The most losses of a majority that any shard has counted.
    pub fn losses_max(&self) -> u64 {
        self.routes.values().map(|route| route.shard.epoch.losses()).max().unwrap_or(0)
    }

    /// Whether the cache is empty.
    pub fn is_empty(&self) -> bool {
        self.routes.is_empty()
    }

    fn rivals<'a>(&'a self, range: &'a KeyRange) -> impl Iterator<Item = &'a ShardRoute> {
        let before = self.routes.range::<[u8], _>((Bound::Unbounded, Bound::Excluded(&range.start[..]))).next_back();
        let from = self.routes.range::<[u8], _>((Bound::Included(&range.start[..]), Bound::Unbounded));
        let from = from.take_while(|(start, _)| range.end.is_empty() || ***start < *range.end);
        before.into_iter().chain(from).map(|(_, route)| &**route).filter(|route| route.shard.range.overlaps(range))
    }

    /// Takes over `route`, unless a newer one is known. True if the cache changed.
    pub fn learn(&mut self, route: &ShardRoute) -> bool {
        if self.without_term.contains(&route.shard.id) && self.find(&route.shard.range.start) == Some(route) {
            self.without_term.remove(&route.shard.id);
        }
        if self.rivals(&route.shard.range).any(|known| knows_better(known, route) || known == route) {
            return false;
        }
        let rivals: Vec<_> = self.rivals(&route.shard.range).map(|rival| rival.shard.id).collect();
        rivals.into_iter().for_each(|rival| self.forget(rival));
        // The older route of the same shard may cover other keys.
        self.forget(route.shard.id);
        self.starts.insert(route.shard.id, route.shard.range.start.clone());
        self.routes.insert(SortKey::new(&route.shard.range.start), Arc::new(route.clone()));
        invariant!(
            self.routes.values().is_sorted_by(|a, b| !a.shard.range.overlaps(&b.shard.range)),
            "routes overlap after that of {} is learnt",
            route.shard.id
        );
        invariant!(self.starts.len() == self.routes.len(), "the route cache lists other shards than it has");
        true
    }

    /// Whether the cache has this descriptor in this term, with or without its leader.
    pub(super) fn has_term_of(&self, route: &ShardRoute) -> bool {
        self.find(&route.shard.range.start).is_some_and(|known| known.shard == route.shard && known.term == route.term)
    }

    /// `replica` has answered as the leader of `shard`. The answer has no term, so it replaces no known leader.
    pub(super) fn learn_leader(&mut self, shard: ShardId, replica: ReplicaId) {
        let route = self.starts.get(&shard).and_then(|start| self.routes.get_mut(&start[..]));
        if let Some(route) = route.filter(|route| route.leader.is_none()) {
            let route = Arc::make_mut(route);
            route.leader = route.shard.peer(replica).copied();
            self.without_term.insert(shard);
        }
    }

    /// The leader of `shard` did not answer, or leads no more.
    pub fn forget_leader(&mut self, shard: ShardId) {
        let route = self.starts.get(&shard).and_then(|start| self.routes.get_mut(&start[..]));
        if let Some(route) = route {
            Arc::make_mut(route).leader = None;
        }
    }

    /// The shard has no replica where the route said.
    pub fn forget(&mut self, shard: ShardId) {
        self.without_term.remove(&shard);
        if let Some(start) = self.starts.remove(&shard) {
            self.routes.remove(&start[..]);
        }
    }
}

fn knows_better(known: &ShardRoute, new: &ShardRoute) -> bool {
    let (ours, theirs) = (known.shard.epoch, new.shard.epoch);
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
    use super::*;
    use crate::types::{Epoch, KeyRange, Peer, PeerRole, ReplicaId, Shard, StoreId};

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
        assert!(cache.learn(&route(1, "", "", 1, 5, Some(1))));
        assert!(cache.learn(&route(2, "m", "", 2, 6, Some(2))));
        assert_eq!(cache.find(b"z").unwrap().shard.id, ShardId(2));
        assert!(cache.find(b"a").is_none(), "the old whole is gone; its left half is learnt by asking");
        assert!(cache.learn(&route(1, "", "m", 2, 5, Some(1))));
        assert!(!cache.learn(&route(1, "", "", 1, 9, Some(1))), "an older range never comes back");
        assert_eq!(cache.find(b"a").unwrap().shard.id, ShardId(1));
        cache.forget(ShardId(2));
        assert!(cache.find(b"z").is_none());
        assert_eq!(cache.find_before(b"z").unwrap().shard.id, ShardId(1), "it had the key before it was split");
    }

    #[test]
    fn a_merged_shard_never_comes_back() {
        let mut cache = RouteCache::default();
        let right = route(2, "m", "t", 2, 9, Some(2));
        assert!(cache.learn(&route(1, "", "m", 2, 5, Some(1))) && cache.learn(&right));
        assert!(cache.learn(&route(1, "", "t", 3, 5, Some(1))));
        assert!(!cache.learn(&right));
        assert_eq!(cache.all().len(), 1);
    }

    #[test]
    fn a_range_is_cut_at_shards_and_at_the_gaps_between_them() {
        let mut cache = RouteCache::default();
        cache.learn(&route(1, "c", "f", 1, 5, None));
        cache.learn(&route(2, "m", "t", 1, 5, None));
        let range = |(start, end): (&str, &str)| KeyRange { start: start.into(), end: end.into() };
        let pieces = [("", "c"), ("c", "f"), ("f", "m"), ("m", "t"), ("t", "")].map(range);
        assert_eq!(cache.cut(&KeyRange::all()), pieces);
        assert_eq!([b"a", b"d", b"f", b"m", b"z"].map(|key| cache.around(key)), pieces);
        for (keys, boundary) in
            [(("", ""), "t"), (("", "t"), "m"), (("", "m"), "f"), (("d", "e"), "d"), (("", "c"), "")]
        {
            assert_eq!(cache.last_boundary(&range(keys)), boundary.as_bytes(), "{keys:?}");
        }
        assert_eq!(cache.cut(&range(("d", "g"))), [("d", "f"), ("f", "g")].map(range));
    }

    #[test]
    fn a_member_that_answers_replaces_only_an_unknown_leader() {
        let mut cache = RouteCache::default();
        cache.learn(&route(1, "", "", 1, 5, None));
        let leaders = [3, 2, 1].map(|replica| {
            cache.learn_leader(ShardId(1), ReplicaId(replica));
            cache.find(b"k").unwrap().leader.map(|leader| leader.replica.0)
        });
        assert_eq!(leaders, [None, Some(2), Some(2)]);
        assert_eq!(cache.all(), [route(1, "", "", 1, 5, None)], "it may lead in a later term");
        cache.learn(&route(1, "", "", 1, 5, Some(2)));
        assert_eq!(cache.all(), [route(1, "", "", 1, 5, Some(2))]);
    }

    #[test]
    fn of_one_epoch_the_higher_term_and_a_known_leader_win() {
        let mut cache = RouteCache::default();
        assert!(cache.learn(&route(1, "", "", 1, 5, Some(1))));
        assert!(!cache.learn(&route(1, "", "", 1, 5, None)));
        assert!(!cache.learn(&route(1, "", "", 1, 4, Some(2))));
        assert!(cache.learn(&route(1, "", "", 1, 6, Some(2))));
        cache.forget_leader(ShardId(1));
        assert!(cache.find(b"k").unwrap().leader.is_none());
        assert!(cache.learn(&route(1, "", "", 1, 6, Some(2))));
    }
}
