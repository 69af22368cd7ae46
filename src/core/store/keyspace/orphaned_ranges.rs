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
    wire::{LeaderlessReplica, decode, encode},
};

/// The key prefix under which each [`OrphanedRange`] is stored in [`Table::Meta`]. That table is used because every
/// file format has it. The range's start key follows the prefix.
const ORPHANED_RANGE_PREFIX: &[u8] = b"remnant/";

/// A key range whose rows a former replica left behind, and that may be the last copy.
#[derive(Clone, Serialize, Deserialize)]
pub struct OrphanedRange {
    /// The id, shard descriptor and last log position of the replica that left these rows behind, in the form in which
    /// they are reported to Prophet.
    pub former_replica: LeaderlessReplica,
    /// The encoded state machine of the replica that used to own these rows. A shard that is recovered from the rows
    /// takes over its counters and range tombstones.
    pub encoded_state_machine: Bytes,
}

impl OrphanedRange {
    /// Creates an orphaned range that covers all keys of the shard `machine`, and records the last log entry that
    /// `group` has applied to them.
    pub fn new(group: &Group<KvMachine>, machine: &KvMachine) -> OrphanedRange {
        let former_replica = LeaderlessReplica {
            replica: group.replica(),
            shard: machine.shard().clone(),
            last_log_term_and_index: group.last_applied_position(),
        };
        OrphanedRange { former_replica, encoded_state_machine: machine.encode_metadata().into() }
    }

    pub fn range(&self) -> &KeyRange {
        &self.former_replica.shard.range
    }

    /// Returns a copy of this orphaned range that covers only `range`. Panics if `range` extends beyond it.
    pub fn narrowed_to(&self, range: KeyRange) -> OrphanedRange {
        assert!(self.range().covers(&range), "{range:?} is outside the orphaned range {:?}", self.range());
        let shard = Shard { range, ..self.former_replica.shard.clone() };
        OrphanedRange {
            former_replica: LeaderlessReplica { shard, ..self.former_replica },
            encoded_state_machine: self.encoded_state_machine.clone(),
        }
    }
}

/// The key ranges whose rows a store keeps after their replica is gone, because no other copy is known.
#[derive(Default)]
pub struct OrphanedRanges {
    by_start: BTreeMap<Vec<u8>, OrphanedRange>,
}

impl OrphanedRanges {
    /// Loads the persisted orphaned ranges from `view`.
    pub fn open(view: &View) -> Result<OrphanedRanges, EngineError> {
        let mut by_start = BTreeMap::new();
        for row in view.scan(Table::Meta, ORPHANED_RANGE_PREFIX, &KeyRange::of_prefix(ORPHANED_RANGE_PREFIX).end)? {
            let orphan: OrphanedRange = decode(&row?.1)?;
            by_start.insert(orphan.range().start.clone(), orphan);
        }
        Ok(OrphanedRanges { by_start })
    }

    pub fn len(&self) -> usize {
        self.by_start.len()
    }

    pub fn is_empty(&self) -> bool {
        self.by_start.is_empty()
    }

    /// Returns the key range of each orphaned range, in key order.
    pub fn ranges(&self) -> impl Iterator<Item = &KeyRange> {
        self.by_start.values().map(OrphanedRange::range)
    }

    /// Returns descriptions of the first [`LeaderlessReplica::PER_HEARTBEAT_MAX`] orphaned ranges, for Prophet and for
    /// administrators.
    pub fn former_replicas_to_report(&self) -> Vec<LeaderlessReplica> {
        self.by_start
            .values()
            .take(LeaderlessReplica::PER_HEARTBEAT_MAX)
            .map(|orphan| orphan.former_replica.clone())
            .collect()
    }

    /// Returns the orphaned ranges that overlap `range`, in key order.
    pub fn overlapping<'a>(&'a self, range: &'a KeyRange) -> impl Iterator<Item = &'a OrphanedRange> {
        let start = &range.start[..];
        let before = self.by_start.range::<[u8], _>((Bound::Unbounded, Bound::Excluded(start))).next_back();
        let from = self.by_start.range::<[u8], _>((Bound::Included(start), Bound::Unbounded));
        let within = from.take_while(|(first, _)| range.contains(first));
        before.into_iter().chain(within).map(|(_, orphan)| orphan).filter(|orphan| orphan.range().overlaps(range))
    }

    /// Returns the orphaned range that contains the start key of `range`, but only if `replica` left it behind.
    pub fn find_at_range_start<'a>(&'a self, range: &'a KeyRange, replica: ReplicaId) -> Option<&'a OrphanedRange> {
        let first = self.overlapping(range).next()?;
        (first.former_replica.replica == replica && first.range().contains(&range.start)).then_some(first)
    }

    /// Returns whether the rows of a shard at `epoch` may replace all orphaned rows within `range`.
    pub fn are_superseded_by(&self, range: &KeyRange, epoch: Epoch) -> bool {
        self.overlapping(range).all(|orphan| epoch.supersedes_rows_of(orphan.former_replica.shard.epoch))
    }

    pub fn add(&mut self, orphan: OrphanedRange, batch: &mut Batch) {
        let range = orphan.range();
        assert!(self.overlapping(range).next().is_none(), "orphaned range {range:?} overlaps another one");
        batch.put(Table::Meta, [ORPHANED_RANGE_PREFIX, &range.start].concat(), encode(&orphan).into());
        self.by_start.insert(range.start.clone(), orphan);
    }

    /// Removes the keys of `range` from the orphaned ranges, and returns the removed parts. If `replica` is given, only
    /// its ranges are affected. The caller must give the rows a new owner in the same batch.
    #[must_use]
    pub fn take_range(
        &mut self,
        range: &KeyRange,
        replica: Option<ReplicaId>,
        batch: &mut Batch,
    ) -> Vec<OrphanedRange> {
        let is_selected =
            |orphan: &&OrphanedRange| replica.is_none_or(|replica| orphan.former_replica.replica == replica);
        let mut removed = Vec::new();
        for whole in self.overlapping(range).filter(is_selected).cloned().collect::<Vec<_>>() {
            self.by_start.remove(&whole.range().start);
            batch.delete(Table::Meta, [ORPHANED_RANGE_PREFIX, &whole.range().start].concat());
            for rest in whole.range().subtract(vec![range.clone()]) {
                self.add(whole.narrowed_to(rest), batch);
            }
            removed.push(whole.narrowed_to(whole.range().intersection(range).expect("ranges overlap")));
        }
        removed
    }
}

/// Reads the orphaned ranges (rows that the store has kept from former replicas) from `view`, and describes each as the
/// replica that it came from. See [`OrphanedRanges::former_replicas_to_report`].
pub fn stored_orphaned_ranges(view: &View) -> Result<Vec<LeaderlessReplica>, EngineError> {
    Ok(OrphanedRanges::open(view)?.former_replicas_to_report())
}
