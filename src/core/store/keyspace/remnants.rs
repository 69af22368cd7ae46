//! A *remnant* is the rows that a store keeps of keys which no replica of its own holds any longer, while it knows of
//! no other copy. A replica that has missed a split has the keys of a second shard, and nothing that its own shard
//! decides proves that the second one still exists.
//!
//! A remnant has no timeout. It goes when Prophet reports its keys as served, when a snapshot or a merge brings newer
//! rows of them to this store, or when a recovery goes on with it. It serves no read, and occupies no keys, so it keeps
//! no replica from being created and from voting.
//!
//! Invariants:
//! - a remnant is written in the batch in which its rows lose their replica
//!   (story `a_removed_replica_keeps_the_keys_that_it_never_split_off`);
//! - remnants never overlap (asserted), and no sweep removes their rows (story `a_skipped_split_keeps_the_last_copy`).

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

/// The first key of a remnant follows this in [`Table::Meta`], which files of all formats have.
const PREFIX: &[u8] = b"remnant/";

/// The rows of one range, as a replica has left them.
#[derive(Clone, Serialize, Deserialize)]
pub struct Remnant {
    /// That replica, as Prophet hears of it.
    pub report: Leaderless,
    /// The row of its machine. A recovery continues the counters and the range tombstones in it.
    pub machine: Bytes,
}

impl Remnant {
    /// All rows of `machine`, as the replica `group` has applied them.
    pub fn new(group: &Group<KvMachine>, machine: &KvMachine) -> Remnant {
        let report =
            Leaderless { replica: group.replica(), shard: machine.shard().clone(), log_end: group.applied_end() };
        Remnant { report, machine: machine.row().into() }
    }

    pub fn range(&self) -> &KeyRange {
        &self.report.shard.range
    }

    /// The part with these keys.
    pub fn part(&self, range: KeyRange) -> Remnant {
        assert!(self.range().covers(&range), "{range:?} is no part of the remnant {:?}", self.range());
        let shard = Shard { range, ..self.report.shard.clone() };
        Remnant { report: Leaderless { shard, ..self.report }, machine: self.machine.clone() }
    }
}

/// The remnants of a store.
#[derive(Default)]
pub struct Remnants {
    by_start: BTreeMap<Vec<u8>, Remnant>,
}

impl Remnants {
    /// The remnants on disk.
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

    /// Their keys, ascending.
    pub fn ranges(&self) -> impl Iterator<Item = &KeyRange> {
        self.by_start.values().map(Remnant::range)
    }

    /// The first ones, for Prophet and for administrators.
    pub fn reports(&self) -> Vec<Leaderless> {
        self.by_start.values().take(Leaderless::MAX).map(|remnant| remnant.report.clone()).collect()
    }

    /// Those with some keys of `range`, ascending.
    pub fn overlapping<'a>(&'a self, range: &'a KeyRange) -> impl Iterator<Item = &'a Remnant> {
        let start = &range.start[..];
        let before = self.by_start.range::<[u8], _>((Bound::Unbounded, Bound::Excluded(start))).next_back();
        let from = self.by_start.range::<[u8], _>((Bound::Included(start), Bound::Unbounded));
        let within = from.take_while(|(first, _)| range.contains(first));
        before.into_iter().chain(within).map(|(_, remnant)| remnant).filter(|remnant| remnant.range().overlaps(range))
    }

    /// The remnant of `replica` that has the first key of `range`.
    pub fn at_start_of<'a>(&'a self, range: &'a KeyRange, replica: ReplicaId) -> Option<&'a Remnant> {
        let first = self.overlapping(range).next()?;
        (first.report.replica == replica && first.range().contains(&range.start)).then_some(first)
    }

    /// Whether the rows of `range` that a shard has in `epoch` may take the place of all that are kept here.
    pub fn yield_to(&self, range: &KeyRange, epoch: Epoch) -> bool {
        self.overlapping(range).all(|remnant| epoch.supersedes_rows_of(remnant.report.shard.epoch))
    }

    pub fn add(&mut self, remnant: Remnant, batch: &mut Batch) {
        let range = remnant.range();
        assert!(self.overlapping(range).next().is_none(), "the remnant {range:?} overlaps another one");
        batch.put(Table::Meta, [PREFIX, &range.start].concat(), encode(&remnant).into());
        self.by_start.insert(range.start.clone(), remnant);
    }

    /// Takes the keys of `range` out of all remnants, or only out of those of `replica`, and gives these parts. Their
    /// rows need a new owner in the same batch.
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

/// The remnants that `view` has, as [`Remnants::reports`] gives them.
pub fn stored_remnants(view: &View) -> Result<Vec<Leaderless>, EngineError> {
    Ok(Remnants::open(view)?.reports())
}
