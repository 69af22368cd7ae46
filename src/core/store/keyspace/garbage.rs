//! Garbage collection for the rows of destroyed replicas. Each ready cycle deletes (*sweeps*) a limited number of rows,
//! so that a large replica does not stall the store. The list of garbage ranges is persisted. A range stays occupied
//! until it is empty, so that a new replica cannot mistake old rows for its own.
//!
//! If the key range of a destroyed replica is unreadable, all rows without an owner are eventually deleted. The same
//! happens to the rows that a replica loses when a snapshot skips a split, but those are
//! [spared](GarbageRanges::add_with_grace_period) for a grace period first.
//!
//! Invariant: a range becomes garbage in the batch that removes its owner. The range of an unfinished snapshot is
//! marked as garbage on disk from its first row on (simulator check `Ranges`).

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::{
    engine::{Batch, EngineError, Table, View},
    store::budget::{CycleWorkBudget, delete_within_budget},
    stored::garbage::{GarbageOrigin, encode_garbage_key, parse_garbage_key},
    types::{KeyRange, ReplicaId, ShardId},
    wire::{decode, encode},
};

/// Identifies a garbage range: the shard that owned the rows, and how they became garbage.
type GarbageId = (ShardId, GarbageOrigin);

/// The grace period before rows that belong to no replica are deleted, in election timeouts.
const GRACE_PERIOD_ELECTION_TIMEOUTS: u64 = 4;
/// The grace period before unowned rows are deleted is multiplied by this factor while a replica is waiting for a
/// snapshot, because the snapshot's sender may need those rows to repair a corrupt value first.
const GRACE_MULTIPLIER_WHILE_AWAITING_SNAPSHOT: u64 = 16;

/// The key ranges whose rows still have to be deleted.
#[derive(Default)]
pub struct GarbageRanges {
    /// The key ranges to delete. `None` means that the range is unknown, so all rows without an owner are deleted
    /// instead. It is stored on disk as an empty value.
    ranges: BTreeMap<GarbageId, Option<KeyRange>>,
    /// The garbage range and the key at which the incremental deletion of rows last stopped. Resuming there avoids
    /// scanning past the rows that were just deleted.
    sweep_cursor: Option<(GarbageId, Vec<u8>)>,
    /// The ticks left before the store deletes the rows that belong to no replica. Each tick subtracts one while a
    /// replica is waiting for a raft snapshot, and `GRACE_MULTIPLIER_WHILE_AWAITING_SNAPSHOT` otherwise.
    grace_period_ticks_left: u64,
}

impl GarbageRanges {
    /// Loads the persisted garbage ranges from `view`.
    pub fn open(view: &View) -> Result<GarbageRanges, EngineError> {
        let mut ranges = BTreeMap::new();
        for row in view.scan(Table::Garbage, &[], &[])? {
            let (key, value) = row?;
            let corrupt = || EngineError::CorruptRow(format!("invalid key {key:?} in the garbage table"));
            let range = if value.is_empty() { None } else { Some(decode(&value)?) };
            ranges.insert(parse_garbage_key(&key).ok_or_else(corrupt)?, range);
        }
        Ok(GarbageRanges { ranges, sweep_cursor: None, grace_period_ticks_left: 0 })
    }

    /// Marks the rows of `range` as garbage, in the batch in which they lose their owner.
    pub fn add(&mut self, shard: ShardId, replica: ReplicaId, range: KeyRange, batch: &mut Batch) {
        batch.put(Table::Garbage, encode_garbage_key(shard, GarbageOrigin::Replica(replica)), encode(&range).into());
        self.ranges.insert((shard, GarbageOrigin::Replica(replica)), Some(range));
    }

    /// Marks `range` as garbage before a snapshot of `shard` writes its rows there. The mark exists only on disk: if
    /// the node restarts before the snapshot completes, it deletes the rows as ordinary garbage, whichever MatrixKV
    /// release it then runs.
    pub fn mark_snapshot_unfinished(shard: ShardId, range: &KeyRange, batch: &mut Batch) {
        batch.put(Table::Garbage, encode_garbage_key(shard, GarbageOrigin::UnfinishedSnapshot), encode(range).into());
    }

    /// Deletes the record written by [`Self::mark_snapshot_unfinished`], so that the raft snapshot's rows are no longer
    /// deleted as garbage after a crash. Must be called in the batch that records the installation of the completed
    /// snapshot.
    pub fn mark_snapshot_finished(shard: ShardId, batch: &mut Batch) {
        batch.delete(Table::Garbage, encode_garbage_key(shard, GarbageOrigin::UnfinishedSnapshot));
    }

    /// Schedules the rows that an aborted snapshot of `shard` wrote into `range` for deletion.
    pub fn add_aborted_snapshot(&mut self, shard: ShardId, range: KeyRange) {
        let earlier = self.ranges.insert((shard, GarbageOrigin::UnfinishedSnapshot), Some(range));
        assert!(
            earlier.is_none(),
            "{shard}: snapshot wrote rows before those of the previous aborted one were deleted"
        );
    }

    /// Returns the key ranges of the incoming raft snapshots that have not finished, as recorded in the garbage table
    /// (the stored list of rows to delete). An aborted snapshot stays in that table until the rows that it has written
    /// are deleted.
    pub fn unfinished_snapshot_ranges(view: &View) -> Result<Vec<KeyRange>, EngineError> {
        let ranges = GarbageRanges::open(view)?.ranges.into_iter();
        Ok(ranges
            .filter(|((_, origin), _)| *origin == GarbageOrigin::UnfinishedSnapshot)
            .filter_map(|(_, range)| range)
            .collect())
    }

    /// Records that a replica with an unreadable key range is destroyed in this batch. Its rows can only be found by
    /// sweeping all keys without an owner.
    pub fn add_replica_with_unknown_range(&mut self, shard: ShardId, replica: ReplicaId, batch: &mut Batch) {
        self.add_with_unknown_bounds(shard, GarbageOrigin::Replica(replica), batch);
    }

    fn add_with_unknown_bounds(&mut self, shard: ShardId, origin: GarbageOrigin, batch: &mut Batch) {
        batch.put(Table::Garbage, encode_garbage_key(shard, origin), Bytes::new());
        self.ranges.insert((shard, origin), None);
    }

    /// Schedules rows of `shard` for deletion after a grace period. This is for a replica that missed a split, and now
    /// installs a snapshot from after that split, which leaves the rows of the split-off range without an owner. Those
    /// rows stay on disk without reserving their key range, because the leader of the split-off shard may need them to
    /// repair a corrupt value before it can send its own snapshot.
    pub fn add_with_grace_period(&mut self, shard: ShardId, election_ticks: u64, batch: &mut Batch) {
        self.schedule_unowned_row_sweep(shard, batch);
        self.restart_grace_period(election_ticks);
    }

    /// Records in `batch` that some rows of `shard` no longer belong to any replica. Their key range is not reserved,
    /// so a new replica may still take it. The store deletes the rows in its next sweep over all unowned keys.
    pub fn schedule_unowned_row_sweep(&mut self, shard: ShardId, batch: &mut Batch) {
        self.add_with_unknown_bounds(shard, GarbageOrigin::Unowned, batch);
        // If a scan that deletes unowned rows is in progress, restart it from the beginning, since it may already have
        // passed the rows of this shard.
        self.sweep_cursor = None;
    }

    /// Returns whether `replica` has a range that is waiting to be deleted. A replica can have only one such range at a
    /// time.
    pub fn has_undeleted_replica_range(&self, shard: ShardId, replica: ReplicaId) -> bool {
        self.ranges.contains_key(&(shard, GarbageOrigin::Replica(replica)))
    }

    /// Restarts the grace period before unowned rows are deleted, if there are any. After this node restarts, other
    /// nodes that need those rows may still be starting too.
    pub fn restart_grace_period(&mut self, election_ticks: u64) {
        if self.ranges.keys().any(|(_, origin)| *origin == GarbageOrigin::Unowned) {
            self.grace_period_ticks_left =
                GRACE_PERIOD_ELECTION_TIMEOUTS * GRACE_MULTIPLIER_WHILE_AWAITING_SNAPSHOT * election_ticks;
        }
    }

    /// Returns whether the replica of `shard` has left behind rows that now belong to no replica, and that are not
    /// deleted yet. That happens, for example, when it installs a snapshot taken after a split. Such rows are deleted
    /// in the next pass over all keys without an owner.
    pub fn has_deferred_rows(&self, shard: ShardId) -> bool {
        self.ranges.contains_key(&(shard, GarbageOrigin::Unowned))
    }

    pub fn is_in_grace_period(&self) -> bool {
        self.grace_period_ticks_left > 0
    }

    pub fn end_grace_period(&mut self) {
        self.grace_period_ticks_left = 0;
    }

    pub fn tick_grace_period(&mut self, is_data_awaited: bool) {
        self.grace_period_ticks_left = self.grace_period_ticks_left.saturating_sub(if is_data_awaited {
            1
        } else {
            GRACE_MULTIPLIER_WHILE_AWAITING_SNAPSHOT
        });
    }

    /// Returns the key ranges whose rows are waiting to be deleted. Omits pending deletions whose key range is unknown.
    pub fn ranges(&self) -> impl Iterator<Item = &KeyRange> {
        self.ranges.values().flatten()
    }

    /// Returns whether there is nothing left to delete.
    pub fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    /// Returns the number of garbage ranges whose bounds are unknown, because the key range of the destroyed replica
    /// was unreadable.
    pub fn unknown_bounds_range_count(&self) -> usize {
        self.ranges.values().filter(|range| range.is_none()).count()
    }

    /// Returns whether `range` overlaps rows that still have to be deleted. Pending deletions whose key range is
    /// unknown can be ignored, because a raft snapshot clears its range before using it.
    pub fn overlaps(&self, range: &KeyRange) -> bool {
        self.ranges().any(|garbage| garbage.overlaps(range))
    }

    /// Returns whether rows remain to be deleted, but none in a known key range. [`Self::sweep`] then needs the list of
    /// all key ranges that have no owner on this store.
    pub fn has_only_unlocated_garbage(&self) -> bool {
        self.unknown_bounds_range_count() > 0 && self.ranges().next().is_none()
    }

    /// Deletes as many garbage rows as `budget` allows, starting with garbage whose key range is known. Garbage with an
    /// unknown range is deleted by clearing all of `unowned`, the key ranges that have no owner on this store.
    pub fn sweep(
        &mut self,
        unowned: Vec<KeyRange>,
        batch: &mut Batch,
        budget: &mut CycleWorkBudget,
    ) -> Result<(), EngineError> {
        let next = self.ranges.iter().min_by_key(|(_, range)| range.is_none());
        let Some((owner, range)) = next.map(|(owner, range)| (*owner, range.clone())) else { return Ok(()) };
        let swept = self.sweep_cursor.clone().filter(|(of, _)| *of == owner).map_or_else(Vec::new, |(_, next)| next);
        for KeyRange { start, end } in range.map_or(unowned, |range| vec![range]) {
            if !end.is_empty() && end <= swept {
                continue;
            }
            if let Some(next) = delete_within_budget(Table::Data, swept.as_slice().max(&start), &end, batch, budget)? {
                self.sweep_cursor = Some((owner, next));
                return Ok(());
            }
        }
        self.sweep_cursor = None;
        self.ranges.remove(&owner);
        batch.delete(Table::Garbage, encode_garbage_key(owner.0, owner.1));
        Ok(())
    }
}
