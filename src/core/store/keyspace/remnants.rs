//! An *orphaned range* consists of rows that no local replica holds any longer, but that the store keeps because it
//! knows of no other copy. For example, a replica that missed a split also has the keys of the split-off shard, and
//! nothing that its own shard decides proves that the other shard still exists.
//!
//! An orphaned range never times out. It is dropped when Prophet reports its keys as served, when a snapshot or a merge
//! brings newer rows for them to this store, or when a recovery creates a shard from it. It serves no reads and
//! occupies no keys, so it never prevents a replica from being created or from voting.
//!
//! Invariants:
//! - an orphaned range is persisted in the batch in which its rows lose their replica (story
//!   `a_removed_replica_keeps_the_keys_that_it_never_split_off`);
//! - orphaned ranges never overlap (asserted), and no sweep deletes their rows (story
//!   `a_skipped_split_keeps_the_last_copy`).

use std::{collections::BTreeMap, ops::Bound};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{
    engine::{Batch, EngineError, Table, View},
    raft::{Group, Machine as _},
    shard::KvMachine,
    types::{Epoch, KeyRange, ReplicaId, Shard},
    wire::{Leaderless, decode, encode},
};

/// The key prefix of the orphaned ranges in [`Table::Meta`], a table that every file format has. The range's start key
/// follows the prefix.
const PREFIX: &[u8] = b"remnant/";

/// A key range whose rows a former replica left behind, and that may be the last copy.
#[derive(Clone, Serialize, Deserialize)]
pub struct Remnant {
    /// The former replica's id, descriptor and log position, as reported to Prophet.
    pub report: Leaderless,
    /// The former replica's encoded state machine. A recovery carries over its counters and range tombstones.
    pub machine: Bytes,
}

impl Remnant {
    /// Creates a record of all rows of `machine`, as of the last entry that `group` has applied.
    pub fn new(group: &Group<KvMachine>, machine: &KvMachine) -> Remnant {
        let report =
            Leaderless { replica: group.replica(), shard: machine.shard().clone(), log_end: group.applied_end() };
        Remnant { report, machine: machine.row().into() }
    }

    pub fn range(&self) -> &KeyRange {
        &self.report.shard.range
    }

    /// Returns a copy that is narrowed to `range`. Panics unless `range` lies within this range.
    pub fn part(&self, range: KeyRange) -> Remnant {
        assert!(self.range().covers(&range), "{range:?} is no part of the remnant {:?}", self.range());
        let shard = Shard { range, ..self.report.shard.clone() };
        Remnant { report: Leaderless { shard, ..self.report }, machine: self.machine.clone() }
    }
}

/// The orphaned ranges of a store.
#[derive(Default)]
pub struct Remnants {
    by_start: BTreeMap<Vec<u8>, Remnant>,
}

impl Remnants {
    /// Loads the persisted orphaned ranges from `view`.
    pub fn open(view: &View) -> Result<Remnants, EngineError> {
        let mut by_start = BTreeMap::new();
        for row in view.scan(Table::Meta, PREFIX, &KeyRange::of_prefix(PREFIX).end)? {
            let remnant: Remnant = decode(&row?.1)?;
            by_start.insert(remnant.range().start.clone(), remnant);
        }
        Ok(Remnants { by_start })
    }

    pub fn len(&self) -> usize {
        self.by_start.len()
    }

    pub fn is_empty(&self) -> bool {
        self.by_start.is_empty()
    }

    /// Returns the key range of each orphaned range, in key order.
    pub fn ranges(&self) -> impl Iterator<Item = &KeyRange> {
        self.by_start.values().map(Remnant::range)
    }

    /// Returns descriptions of the first [`Leaderless::MAX`] orphaned ranges, for Prophet and for administrators.
    pub fn reports(&self) -> Vec<Leaderless> {
        self.by_start.values().take(Leaderless::MAX).map(|remnant| remnant.report.clone()).collect()
    }

    /// Returns the orphaned ranges that overlap `range`, in key order.
    pub fn overlapping<'a>(&'a self, range: &'a KeyRange) -> impl Iterator<Item = &'a Remnant> {
        let start = &range.start[..];
        let before = self.by_start.range::<[u8], _>((Bound::Unbounded, Bound::Excluded(start))).next_back();
        let from = self.by_start.range::<[u8], _>((Bound::Included(start), Bound::Unbounded));
        let within = from.take_while(|(first, _)| range.contains(first));
        before.into_iter().chain(within).map(|(_, remnant)| remnant).filter(|remnant| remnant.range().overlaps(range))
    }

    /// Returns the orphaned range that contains the start of `range`, if `replica` left it behind.
    pub fn at_start_of<'a>(&'a self, range: &'a KeyRange, replica: ReplicaId) -> Option<&'a Remnant> {
        let first = self.overlapping(range).next()?;
        (first.report.replica == replica && first.range().contains(&range.start)).then_some(first)
    }

    /// Returns whether the rows of a shard at `epoch` may replace all orphaned rows within `range`.
    pub fn yield_to(&self, range: &KeyRange, epoch: Epoch) -> bool {
        self.overlapping(range).all(|remnant| epoch.supersedes_rows_of(remnant.report.shard.epoch))
    }

    pub fn add(&mut self, remnant: Remnant, batch: &mut Batch) {
        let range = remnant.range();
        assert!(self.overlapping(range).next().is_none(), "the remnant {range:?} overlaps another one");
        batch.put(Table::Meta, [PREFIX, &range.start].concat(), encode(&remnant).into());
        self.by_start.insert(range.start.clone(), remnant);
    }

    /// Removes the keys of `range` from the orphaned ranges, and returns the removed parts. If `replica` is given, only
    /// its ranges are affected. The caller must give the rows a new owner in the same batch.
    #[must_use]
    pub fn take(&mut self, range: &KeyRange, replica: Option<ReplicaId>, batch: &mut Batch) -> Vec<Remnant> {
        let is_meant = |remnant: &&Remnant| replica.is_none_or(|replica| remnant.report.replica == replica);
        let mut taken = Vec::new();
        for whole in self.overlapping(range).filter(is_meant).cloned().collect::<Vec<_>>() {
            self.by_start.remove(&whole.range().start);
            batch.delete(Table::Meta, [PREFIX, &whole.range().start].concat());
            for rest in whole.range().without(vec![range.clone()]) {
                self.add(whole.part(rest), batch);
            }
            taken.push(whole.part(whole.range().shared_with(range).expect("they overlap")));
        }
        taken
    }
}

/// Returns descriptions of the orphaned ranges in `view`. See [`Remnants::reports`].
pub fn stored_remnants(view: &View) -> Result<Vec<Leaderless>, EngineError> {
    Ok(Remnants::open(view)?.reports())
}
