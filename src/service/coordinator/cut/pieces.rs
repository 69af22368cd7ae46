//! A node's cache of which store holds each shard view of a consistent snapshot. A shard view is the snapshot's part
//! for one shard.

use std::{collections::BTreeMap, ops::Bound, sync::Arc, time::Duration};

use crate::{
    invariant::invariant,
    threshold::{Threshold, threshold},
    types::{Instant, KeyRange},
    wire::{CutId, CutReply},
};

/// Interval of the keep-alives sent to all stores while a consistent snapshot is being read, so that they keep their
/// views.
const REMIND_EVERY: Duration = Duration::from_secs(2);
/// Maximum number of consistent snapshots whose shard view locations a node caches.
const KNOWN_MAX: Threshold<usize> = threshold!("cached-cuts", 16);

/// The locations of a consistent snapshot's shard views: the key range and store address of each, indexed by start key.
#[derive(Clone, Default)]
pub(super) struct Pieces(BTreeMap<Vec<u8>, (KeyRange, String)>);

impl Pieces {
    /// Collects the shard views listed in the `replies` from the stores at `addresses`.
    pub fn new(addresses: &[String], replies: Vec<Option<CutReply>>) -> Pieces {
        let mut pieces = Pieces::default();
        for (address, reply) in addresses.iter().zip(replies) {
            if let Some(CutReply::Pieces(ranges)) = reply {
                pieces.0.extend(ranges.into_iter().map(|range| (range.start.clone(), (range, address.clone()))));
            }
        }
        invariant!(pieces.0.values().is_sorted_by(|(a, _), (b, _)| !a.overlaps(b)), "the pieces of a cut overlap");
        pieces
    }

    pub fn find(&self, key: &[u8]) -> Option<&(KeyRange, String)> {
        self.0.range(..=key.to_vec()).next_back().map(|(_, piece)| piece).filter(|(range, _)| range.contains(key))
    }

    /// Returns the shard views that overlap `range`.
    pub fn within(&self, range: &KeyRange) -> Vec<(KeyRange, String)> {
        let first = self.find(&range.start).map_or(&range.start, |(piece, _)| &piece.start);
        let later = self.0.range(first.clone()..).map(|(_, piece)| piece);
        later.take_while(|(piece, _)| piece.overlaps(range)).cloned().collect()
    }

    pub fn cover(&self, needed: &KeyRange) -> bool {
        let mut next = &needed.start;
        while let Some((KeyRange { end, .. }, _)) = self.find(next) {
            if end.is_empty() || !needed.end.is_empty() && *end >= needed.end {
                return true;
            }
            next = end;
        }
        false
    }
}

/// A cache entry for a consistent snapshot that this node has recently read.
struct Known {
    pieces: Arc<Pieces>,
    /// When the stores last received a keep-alive for the snapshot.
    reminded: Instant,
    /// The number of scans on this node that share the snapshot.
    sharers: usize,
}

/// Caches the shard view locations of the consistent snapshots that this node has recently read.
#[derive(Default)]
pub(super) struct KnownCuts(BTreeMap<CutId, Known>);

impl KnownCuts {
    /// Returns the entry for a snapshot, creating it if needed. A full cache evicts the snapshot with the oldest
    /// keep-alive.
    fn entry(&mut self, cut: CutId, now: Instant) -> &mut Known {
        if self.0.len() >= KNOWN_MAX.get()
            && !self.0.contains_key(&cut)
            && let Some((&oldest, _)) = self.0.iter().min_by_key(|(_, known)| known.reminded)
        {
            self.0.remove(&oldest);
        }
        assert!(self.0.len() <= KNOWN_MAX.get(), "the cache of cuts is bounded");
        self.0.entry(cut).or_insert_with(|| Known { pieces: Arc::default(), reminded: now, sharers: 0 })
    }

    /// Caches the shard views that the stores have just reported for a snapshot.
    pub fn insert(&mut self, cut: CutId, pieces: Pieces, now: Instant) -> Arc<Pieces> {
        let known = self.entry(cut, now);
        known.pieces = Arc::new(pieces);
        known.reminded = now;
        known.pieces.clone()
    }

    /// Registers a scan as a reader of a shared snapshot, and caches the shard views that it needs. The scan must call
    /// [`Self::leave`] afterwards.
    pub fn join(&mut self, cut: CutId, pieces: Vec<(KeyRange, String)>, now: Instant) {
        let known = self.entry(cut, now);
        known.sharers += 1;
        Arc::make_mut(&mut known.pieces).0.extend(pieces.into_iter().map(|piece| (piece.0.start.clone(), piece)));
    }

    /// Unregisters a scan from a shared snapshot, and removes the entry after the last one. Shared snapshots are so
    /// frequent that they would otherwise evict all others.
    pub fn leave(&mut self, cut: CutId) {
        match self.0.get_mut(&cut) {
            Some(known) if known.sharers > 1 => known.sharers -= 1,
            _ => self.remove(cut),
        }
    }

    pub fn remove(&mut self, cut: CutId) {
        self.0.remove(&cut);
    }

    /// Returns the start of the last cached shard view in `range`, or the start of `range` if there is none.
    pub fn last_boundary(&self, cut: CutId, range: &KeyRange) -> Vec<u8> {
        let end = if range.end.is_empty() { Bound::Unbounded } else { Bound::Excluded(&range.end) };
        let last =
            self.0.get(&cut).and_then(|known| known.pieces.0.range::<Vec<u8>, _>((Bound::Unbounded, end)).next_back());
        last.map_or(&range.start, |(start, _)| start.max(&range.start)).clone()
    }

    /// Records a read of `key` in a snapshot. Returns the address of the key's store, and whether the caller must send
    /// a keep-alive to all stores.
    pub fn touch(&mut self, cut: CutId, key: &[u8], now: Instant) -> Option<(String, bool)> {
        let Known { pieces, reminded, .. } = self.0.get_mut(&cut)?;
        let is_due = now.since(*reminded) >= REMIND_EVERY;
        if is_due {
            *reminded = now;
        }
        Some((pieces.find(key)?.1.clone(), is_due))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cut_that_is_read_reminds_its_stores_once_and_outlasts_idle_cuts() {
        let pieces = || Pieces::new(&["a".into()], vec![Some(CutReply::Pieces(vec![KeyRange::default()]))]);
        let mut known = KnownCuts::default();
        for id in 1..=KNOWN_MAX.get() as u64 {
            known.insert(CutId(id), pieces(), Instant::default());
        }
        let now = Instant::default() + REMIND_EVERY;
        assert_eq!(known.touch(CutId(1), b"k", now), Some(("a".into(), true)));
        known.insert(CutId(100), pieces(), now);
        assert_eq!(known.touch(CutId(1), b"k", now), Some(("a".into(), false)));
        assert_eq!(known.touch(CutId(2), b"k", now), None);
    }
}
