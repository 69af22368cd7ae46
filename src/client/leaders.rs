//! The client's cache of which node leads each key range, filled from route hints. A stale entry only costs an extra
//! hop, since any node serves any key, and the response then corrects the entry.
//!
//! Invariant: the cached ranges never overlap (asserted).

use std::{collections::BTreeMap, ops::Bound};

use matrixkv_base::{invariant::invariant, types::KeyRange};

use super::route_hint::{NodeIdHash, RouteHint};

/// Maximum number of cached ranges.
const CACHED_RANGES_MAX: usize = 65_536;

/// A cache of key ranges and their leader nodes, keyed by each range's start.
#[derive(Default)]
pub(super) struct LeaderCache(BTreeMap<Vec<u8>, (KeyRange, NodeIdHash)>);

impl LeaderCache {
    /// Returns the last known leader of `key`.
    pub fn leader_of(&self, key: &[u8]) -> Option<NodeIdHash> {
        self.entry_containing(key).map(|(_, leader)| *leader)
    }

    fn entry_containing(&self, key: &[u8]) -> Option<&(KeyRange, NodeIdHash)> {
        let (_, entry) = self.0.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back()?;
        entry.0.contains(key).then_some(entry)
    }

    /// Updates the cache from the route hint in the response to a request for `key`.
    pub fn apply_hint(&mut self, key: &[u8], hint: RouteHint) {
        if let Some((range, leader)) = hint.remote_leader {
            return self.insert(range, leader);
        }
        // The hint names no remote leader, so the responding node either leads the key's shard itself or knows no
        // leader. Drop the cached leader of the key if it is another node.
        if let Some((range, _)) = self.entry_containing(key).filter(|(_, leader)| *leader != hint.node) {
            let start = range.start.clone();
            self.0.remove(&start);
        }
    }

    /// Caches `leader` for `range`, and evicts all entries that overlap it.
    fn insert(&mut self, range: KeyRange, leader: NodeIdHash) {
        let end = if range.end.is_empty() { Bound::Unbounded } else { Bound::Excluded(&range.end[..]) };
        let before_end = self.0.range::<[u8], _>((Bound::Unbounded, end)).rev();
        let outdated: Vec<_> =
            before_end.take_while(|(_, (known, _))| known.overlaps(&range)).map(|(start, _)| start.clone()).collect();
        for start in outdated {
            self.0.remove(&start);
        }
        invariant!(self.0.values().all(|(known, _)| !known.overlaps(&range)), "cached leader ranges overlap");
        if self.0.len() == CACHED_RANGES_MAX {
            self.0.pop_first();
        }
        self.0.insert(range.start.clone(), (range, leader));
    }
}

#[cfg(test)]
mod tests {
    use matrixkv_base::types::{ClusterId, StoreId};

    use super::*;

    #[test]
    fn a_hint_evicts_all_overlapping_entries() {
        let name = |store| NodeIdHash::new(ClusterId(1), StoreId(store));
        let mut leaders = LeaderCache::default();
        for (start, end, store) in [("", "c", 1), ("c", "f", 2), ("f", "m", 3), ("m", "", 4), ("d", "g", 5)] {
            leaders.insert(KeyRange { start: start.into(), end: end.into() }, name(store));
        }
        let found = ["", "c", "d", "f", "g", "z"].map(|key| leaders.leader_of(key.as_bytes()));
        assert_eq!(found, [Some(1), None, Some(5), Some(5), None, Some(4)].map(|store| store.map(name)));
        leaders.apply_hint(b"d", RouteHint { node: name(5), remote_leader: None });
        leaders.apply_hint(b"z", RouteHint { node: name(5), remote_leader: None });
        assert_eq!([b"d", b"z"].map(|key| leaders.leader_of(key)), [Some(name(5)), None]);
    }
}
