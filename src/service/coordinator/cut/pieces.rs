//! A node's cache of which store has which piece (a shard's view) of a cut.

use std::{collections::BTreeMap, ops::Bound, sync::Arc, time::Duration};

use crate::{
    invariant::invariant,
    threshold::{Threshold, threshold},
    types::{Instant, KeyRange},
    wire::{CutId, CutReply},
};

/// While pages are read, all stores of the cut hear of it at this interval, so that they keep their views.
const REMIND_EVERY: Duration = Duration::from_secs(2);
/// Cuts whose pieces a node remembers.
const KNOWN_MAX: Threshold<usize> = threshold!("cached-cuts", 16);

/// The pieces of a cut by their first keys: the keys of each, and the address of its store.
#[derive(Clone, Default)]
pub(super) struct Pieces(BTreeMap<Vec<u8>, (KeyRange, String)>);

impl Pieces {
    /// The pieces in the `replies` of the stores at `addresses`.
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

    /// The pieces that have keys of `range`.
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

/// A cut that this node has read lately.
struct Known {
    pieces: Arc<Pieces>,
    /// The time at which its stores heard of it.
    reminded: Instant,
    /// The scans of this node that share it.
    sharers: usize,
}

/// The cuts that this node has read lately.
#[derive(Default)]
pub(super) struct KnownCuts(BTreeMap<CutId, Known>);

impl KnownCuts {
    /// A full cache evicts the cut whose stores heard of it longest ago.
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

    /// Remembers a cut whose stores have just named these pieces.
    pub fn insert(&mut self, cut: CutId, pieces: Pieces, now: Instant) -> Arc<Pieces> {
        let known = self.entry(cut, now);
        known.pieces = Arc::new(pieces);
        known.reminded = now;
        known.pieces.clone()
    }

    /// Adds the pieces that a scan needs of a shared cut, until [`Self::leave`].
    pub fn join(&mut self, cut: CutId, pieces: Vec<(KeyRange, String)>, now: Instant) {
        let known = self.entry(cut, now);
        known.sharers += 1;
        Arc::make_mut(&mut known.pieces).0.extend(pieces.into_iter().map(|piece| (piece.0.start.clone(), piece)));
    }

    /// Forgets a shared cut after its last scan. Such cuts come so often that they would evict all others.
    pub fn leave(&mut self, cut: CutId) {
        match self.0.get_mut(&cut) {
            Some(known) if known.sharers > 1 => known.sharers -= 1,
            _ => self.remove(cut),
        }
    }

    pub fn remove(&mut self, cut: CutId) {
        self.0.remove(&cut);
    }

    /// The start of the last known piece in `range`, or else the start of `range`.
    pub fn last_boundary(&self, cut: CutId, range: &KeyRange) -> Vec<u8> {
        let end = if range.end.is_empty() { Bound::Unbounded } else { Bound::Excluded(&range.end) };
        let last =
            self.0.get(&cut).and_then(|known| known.pieces.0.range::<Vec<u8>, _>((Bound::Unbounded, end)).next_back());
        last.map_or(&range.start, |(start, _)| start.max(&range.start)).clone()
    }

    /// Notes a read of `key`. Returns the address of its store, and whether the caller must remind all stores now.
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
