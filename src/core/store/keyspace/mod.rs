//! Tracks the owner of each key on this store:
//! - a replica **holds** the keys of its shard;
//! - an incoming snapshot **reserves** its keys, so that no other replica takes them;
//! - the rows of destroyed replicas are **garbage** until they are deleted;
//! - if no other copy of such rows is known, they form an [**orphaned range**](orphaned_ranges) instead, which yields
//!   to any newer owner.
//!
//! Invariant: the ranges of different shards never overlap (asserted).

pub mod garbage;
pub mod orphaned_ranges;
pub mod ranges;

use std::collections::BTreeMap;

use self::{
    garbage::GarbageRanges,
    orphaned_ranges::{OrphanedRange, OrphanedRanges},
    ranges::ReplicaRangeIndex,
};
use super::{Store, budget::CycleWorkBudget};
use crate::{
    engine::{Batch, EngineError, View},
    log, planted,
    probe::probe,
    read_trace::{self, ReadTraceEvent},
    store::readers::job::BackgroundWork,
    types::{KeyRange, ReplicaId, ShardId, TraceEvent},
    wire::{LeaderlessReplica, OrphanedKeysServedElsewhere},
};

/// Tracks which replica, incoming snapshot, garbage range or orphaned range owns each key on a store.
pub struct KeySpace {
    replica_ranges: ReplicaRangeIndex,
    reserved_ranges: BTreeMap<ShardId, KeyRange>,
    pub garbage: GarbageRanges,
    pub orphaned_ranges: OrphanedRanges,
    /// The parts of `orphaned_ranges` (rows kept from former replicas) that other replicas now serve, according to
    /// Prophet. The next ready cycle drops their rows.
    pub orphaned_keys_served_elsewhere: Vec<OrphanedKeysServedElsewhere>,
}

impl KeySpace {
    /// Loads the key ranges of former replicas from `view`: garbage to delete, and orphaned ranges to keep. Each
    /// replica registers its own range later, when it is opened.
    pub fn open(view: &View) -> Result<KeySpace, EngineError> {
        Ok(KeySpace {
            replica_ranges: ReplicaRangeIndex::default(),
            reserved_ranges: BTreeMap::new(),
            garbage: GarbageRanges::open(view)?,
            orphaned_ranges: OrphanedRanges::open(view)?,
            orphaned_keys_served_elsewhere: Vec::new(),
        })
    }

    /// Returns whether `shard` may take `range`: it overlaps no garbage, and no replica or snapshot of another shard.
    pub fn is_range_free(&self, shard: ShardId, range: &KeyRange) -> bool {
        self.replica_ranges.overlapping(range).all(|other| other == shard)
            && !self.garbage.overlaps(range)
            && !self.reserved_ranges.iter().any(|(other, reserved)| *other != shard && reserved.overlaps(range))
    }

    /// Registers the replica of `shard` as the owner of `range`, replacing its previous range. Panics if the range is
    /// not free.
    pub fn set_owner(&mut self, shard: ShardId, range: &KeyRange) {
        assert!(self.is_range_free(shard, range), "{shard} {range:?} overlaps the keys of another owner");
        self.replica_ranges.set(shard, range);
    }

    /// Unregisters the replica of `shard` as an owner, and returns the range that it held.
    pub fn release(&mut self, shard: ShardId) -> Option<KeyRange> {
        self.replica_ranges.remove(shard)
    }

    /// Marks the rows of `range`, which belonged to `replica`, as garbage in this batch.
    pub fn mark_as_garbage(&mut self, shard: ShardId, replica: ReplicaId, range: KeyRange, batch: &mut Batch) {
        let holder = self.replica_ranges.overlapping(&range).next();
        assert!(holder.is_none(), "{shard} {range:?} is marked as garbage, but {holder:?} holds some of these keys");
        // If the range overlaps an orphaned range, whose rows may be the last copy, delete only the rows without an
        // owner. Such an overlap arises if a replica is quarantined while it installs a snapshot taken after a split:
        // the split-off rows are already orphaned, but the replica's range still includes them.
        if self.orphaned_ranges.overlapping(&range).next().is_some()
            || self.garbage.has_undeleted_replica_range(shard, replica)
        {
            self.garbage.schedule_unowned_row_sweep(shard, batch);
        } else {
            self.garbage.add(shard, replica, range, batch);
        }
    }

    /// Marks the rows that were kept from former replicas within `range` as garbage, in this batch. If `replica` is
    /// given, only the rows that it left behind are affected.
    pub fn drop_orphaned_ranges(&mut self, range: &KeyRange, replica: Option<ReplicaId>, batch: &mut Batch) {
        for part in self.orphaned_ranges.take_range(range, replica, batch) {
            let LeaderlessReplica { replica, shard, .. } = part.former_replica;
            // Registering the range as garbage starts the deletion of its rows immediately, and keeps new replicas out
            // of the range until they are gone. Do that only if nothing else uses the keys, and no unowned rows are
            // being kept for a grace period. Otherwise, leave the rows to the later sweep of all keys without an owner.
            if self.is_range_unused(&shard.range) && !self.garbage.is_in_grace_period() {
                self.mark_as_garbage(shard.id, replica, shard.range, batch);
            } else {
                self.garbage.schedule_unowned_row_sweep(shard.id, batch);
            }
        }
    }

    /// Returns whether `range` overlaps no replica, no incoming snapshot and no garbage (rows of destroyed replicas
    /// that await deletion).
    pub fn is_range_unused(&self, range: &KeyRange) -> bool {
        self.replica_ranges.overlapping(range).next().is_none()
            && !self.garbage.overlaps(range)
            && !self.reserved_ranges.values().any(|reserved| reserved.overlaps(range))
    }

    /// Returns the key range that the replica of `shard` holds, if it is known.
    pub fn range_of(&self, shard: ShardId) -> Option<&KeyRange> {
        self.replica_ranges.get(shard)
    }

    /// Returns the shards whose replicas overlap `range`, in key order.
    pub fn shards_in(&self, range: &KeyRange) -> Vec<ShardId> {
        self.replica_ranges.overlapping(range).collect()
    }

    /// Reserves `range` for an incoming snapshot of `shard`. Panics if the range is not free.
    pub fn reserve(&mut self, shard: ShardId, range: KeyRange) {
        assert!(self.is_range_free(shard, &range), "{shard} {range:?} overlaps the keys of another owner");
        self.reserved_ranges.insert(shard, range);
    }

    pub fn release_reserved_range(&mut self, shard: ShardId) {
        self.reserved_ranges.remove(&shard);
    }

    /// Releases the key range reserved for the incoming snapshot of `shard`, and records it as the range of the shard's
    /// replica instead, since an unfinished install may already have written rows there. The replica's range stays
    /// unchanged if it is unknown or already covers the reserved one.
    pub fn convert_reservation_to_ownership(&mut self, shard: ShardId) {
        let Some(range) = self.reserved_ranges.remove(&shard) else { return };
        if self.replica_ranges.get(shard).is_some_and(|held| !held.covers(&range)) {
            self.replica_ranges.set(shard, &range);
        }
    }

    /// Returns the shards that have a key range reserved for a snapshot.
    pub fn shards_with_snapshot_reservations(&self) -> impl ExactSizeIterator<Item = ShardId> {
        self.reserved_ranges.keys().copied()
    }

    /// Returns the key ranges that are not held by a replica, reserved for a snapshot, or part of an orphaned range.
    pub fn unowned_ranges(&self) -> Vec<KeyRange> {
        let all = KeyRange::all();
        let held = self.replica_ranges.overlapping_ranges(&all).map(|(range, _)| range);
        all.subtract(held.chain(self.reserved_ranges.values()).chain(self.orphaned_ranges.ranges()).cloned().collect())
    }
}

impl Store {
    /// Disposes of the rows of a replica that is being destroyed. The rows within `copied` also exist on another store,
    /// so they are scheduled for deletion. All others may be the last copy, and are kept as orphaned ranges. Any code
    /// that removes a replica with readable rows must dispose of them here.
    pub(super) fn discard_or_orphan_rows(
        &mut self,
        rows: &OrphanedRange,
        copied: Option<&KeyRange>,
        batch: &mut Batch,
    ) {
        planted!(DeleteRowsOfMissedSplit, let copied = Some(rows.range()));
        self.keep_as_orphaned(rows, copied, batch);
        if let Some(range) = copied.and_then(|copied| copied.intersection(rows.range())) {
            self.cx.key_space.mark_as_garbage(rows.former_replica.shard.id, rows.former_replica.replica, range, batch);
        }
    }

    /// Keeps the `rows` of a former replica that lie outside `copied`, the key range that is known to have a copy
    /// elsewhere. They may be the last copy of their keys, and are recorded as orphaned ranges.
    pub(super) fn keep_as_orphaned(&mut self, rows: &OrphanedRange, copied: Option<&KeyRange>, batch: &mut Batch) {
        for range in rows.range().subtract(Vec::from_iter(copied.cloned())) {
            probe!(Membership, "a store keeps rows of which it knows no other copy");
            log::info!(shard = %rows.former_replica.shard.id, ?range, "keeping the rows of a former replica until their keys are served elsewhere");
            self.cx.pending_output.trace_events.push(TraceEvent::OrphanedRangeKept { range: range.clone() });
            self.cx.key_space.orphaned_ranges.add(rows.narrowed_to(range), batch);
            self.status_reporting_state.timers.next_store_heartbeat_at = self.cx.now;
        }
    }

    /// Drops the rows kept from former replicas, wherever Prophet has reported that another replica serves their keys.
    pub(super) fn drop_orphaned_ranges_served_elsewhere(&mut self, batch: &mut Batch) {
        for OrphanedKeysServedElsewhere { replica, range } in
            std::mem::take(&mut self.cx.key_space.orphaned_keys_served_elsewhere)
        {
            read_trace::report_read_trace(|| ReadTraceEvent::OrphanedRangeDropped(range.clone()));
            self.cx.key_space.drop_orphaned_ranges(&range, Some(replica), batch);
        }
    }

    /// Returns whether there is garbage (rows of destroyed replicas) that can be deleted now.
    ///
    /// If the range of a destroyed replica is unknown, a sweep deletes all rows that no replica owns. That sweep must
    /// wait:
    /// - while the range of a quarantined replica is unknown too, because its rows appear to have no owner;
    /// - while an incoming snapshot has keys reserved. The sweep would skip those keys, and their old rows would remain
    ///   if the snapshot were aborted.
    pub(super) fn can_sweep_garbage(&self) -> bool {
        let is_due = || {
            self.cx.key_space.shards_with_snapshot_reservations().len() == 0
                && !self.cx.key_space.garbage.is_in_grace_period()
        };
        self.cx.key_space.garbage.ranges().next().is_some() || self.needs_unowned_row_sweep() && is_due()
    }

    /// Returns whether the store may still hold rows that belong to no replica and whose key range is unknown. Such
    /// rows are deleted by a sweep over all keys that no replica owns. Returns false while any quarantined replica's
    /// range is unknown, because the sweep could not tell which keys that replica owns.
    pub(super) fn needs_unowned_row_sweep(&self) -> bool {
        let are_known =
            || self.replicas.all_quarantined().all(|(shard, _)| self.cx.key_space.range_of(shard).is_some());
        self.cx.key_space.garbage.unknown_bounds_range_count() > 0 && are_known()
    }

    pub(super) fn tick_garbage_grace_period(&mut self) {
        self.cx.key_space.garbage.tick_grace_period(self.replicas.awaits_data());
        if self.is_disk_full() {
            self.cx.key_space.garbage.end_grace_period();
        }
    }

    /// Deletes as many garbage rows as one ready cycle's budget allows.
    pub(super) fn sweep_garbage(&mut self, batch: &mut Batch) -> Result<(), EngineError> {
        if !self.can_sweep_garbage() {
            return Ok(());
        }
        let mut budget = CycleWorkBudget::with_bytes(self.cx.config.snapshot_chunk_bytes);
        let unowned = if self.cx.key_space.garbage.has_only_unlocated_garbage() {
            self.cx.key_space.unowned_ranges()
        } else {
            Vec::new()
        };
        let rows = (&batch.view().clone(), &[][..], self.cx.config.snapshot_chunk_bytes);
        self.jobs
            .background_reads
            .try_run_background_work(BackgroundWork::GarbageDeletion, rows, || {
                self.cx.key_space.garbage.sweep(unowned, batch, &mut budget)
            })
            .map(drop)
    }
}
