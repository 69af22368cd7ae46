//! Garbage collection for the rows of destroyed replicas. Each turn deletes (*sweeps*) a limited number of rows, so
//! that a large replica does not stall the store. The list of garbage ranges is persisted. A range stays occupied until
//! it is empty, so that a new replica cannot mistake old rows for its own.
//!
//! If the key range of a destroyed replica is unreadable, all rows without an owner are eventually deleted. The same
//! happens to the rows that a replica loses when a snapshot skips a split, but those are [spared](Garbage::spare) for a
//! grace period first.
//!
//! Invariant: a range becomes garbage in the batch that removes its owner. The range of an unfinished snapshot is
//! marked as garbage on disk from its first row on (check R).

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::{
    engine::{Batch, EngineError, Table, View},
    planted,
    store::budget::{Budget, clear},
    stored::garbage::{Origin, key, parse_key},
    types::{KeyRange, ReplicaId, ShardId},
    wire::{decode, encode},
};

/// Identifies a garbage range: the shard that owned the rows, and how they became garbage.
type Owner = (ShardId, Origin);

/// The grace period before unowned rows are deleted, in election timeouts.
const SPARED_ELECTIONS: u64 = 4;
/// The factor by which the grace period for unowned rows grows while a replica is waiting for a snapshot.
const WAITING_FACTOR: u64 = 16;

/// The key ranges whose rows still have to be deleted.
#[derive(Default)]
pub struct Garbage {
    /// The garbage ranges. `None` stands for an unknown range, which is stored on disk as an empty value.
    ranges: BTreeMap<Owner, Option<KeyRange>>,
    /// The position at which the last sweep stopped. Resuming there avoids scanning past the rows that were just
    /// deleted.
    next: Option<(Owner, Vec<u8>)>,
    /// The remaining grace period for unowned rows, in ticks. It runs down `WAITING_FACTOR` times faster when no
    /// replica is waiting for a snapshot.
    spared_ticks: u64,
}

impl Garbage {
    /// Loads the persisted garbage ranges from `view`.
    pub fn open(view: &View) -> Result<Garbage, EngineError> {
        let mut ranges = BTreeMap::new();
        for row in view.scan(Table::Garbage, &[], &[])? {
            let (key, value) = row?;
            let damaged = || EngineError::Damaged(format!("the row {key:?} of the garbage"));
            let range = if value.is_empty() { None } else { Some(decode(&value)?) };
            ranges.insert(parse_key(&key).ok_or_else(damaged)?, range);
        }
        Ok(Garbage { ranges, next: None, spared_ticks: 0 })
    }

    /// Marks the rows of `range` as garbage, in the batch in which they lose their owner.
    pub fn add(&mut self, shard: ShardId, replica: ReplicaId, range: KeyRange, batch: &mut Batch) {
        batch.put(Table::Garbage, key(shard, Origin::Replica(replica)), encode(&range).into());
        self.ranges.insert((shard, Origin::Replica(replica)), Some(range));
    }

    /// Marks `range` as garbage before a snapshot of `shard` writes its rows there. The mark exists only on disk: if
    /// the node restarts before the snapshot completes, any release will delete the rows.
    pub fn mark_unfinished(shard: ShardId, range: &KeyRange, batch: &mut Batch) {
        planted!(KeepUnfinishedRows, return);
        batch.put(Table::Garbage, key(shard, Origin::UnfinishedSnapshot), encode(range).into());
    }

    /// Clears the mark of [`Self::mark_unfinished`], in the batch that records the installation of the completed
    /// snapshot.
    pub fn mark_finished(shard: ShardId, batch: &mut Batch) {
        batch.delete(Table::Garbage, key(shard, Origin::UnfinishedSnapshot));
    }

    /// Schedules the rows that an aborted snapshot of `shard` wrote into `range` for deletion.
    pub fn add_unfinished(&mut self, shard: ShardId, range: KeyRange) {
        let earlier = self.ranges.insert((shard, Origin::UnfinishedSnapshot), Some(range));
        assert!(earlier.is_none(), "{shard}: a snapshot has written its rows before those of the last one were swept");
    }

    /// Returns the ranges of the snapshots that are marked as unfinished. An aborted snapshot keeps its mark until its
    /// rows are deleted.
    pub fn unfinished(view: &View) -> Result<Vec<KeyRange>, EngineError> {
        let ranges = Garbage::open(view)?.ranges.into_iter();
        Ok(ranges
            .filter(|((_, origin), _)| *origin == Origin::UnfinishedSnapshot)
            .filter_map(|(_, range)| range)
            .collect())
    }

    /// Records that a replica with an unreadable key range is destroyed in this batch. Its rows can only be found by
    /// sweeping all keys without an owner.
    pub fn add_unknown(&mut self, shard: ShardId, replica: ReplicaId, batch: &mut Batch) {
        self.add_without_range(shard, Origin::Replica(replica), batch);
    }

    fn add_without_range(&mut self, shard: ShardId, origin: Origin, batch: &mut Batch) {
        batch.put(Table::Garbage, key(shard, origin), Bytes::new());
        self.ranges.insert((shard, origin), None);
    }

    /// Starts a grace period for the rows that the replica of `shard` loses when a snapshot skips a split. The rows
    /// stay on disk without occupying their keys, because the leader of the split-off shard may need them to repair a
    /// value before it can send its own snapshot.
    pub fn spare(&mut self, shard: ShardId, election_ticks: u64, batch: &mut Batch) {
        self.add_unowned(shard, batch);
        self.renew_sparing(election_ticks);
    }

    /// Records that some rows of `shard` lose their owner in this batch, without occupying their key range. They are
    /// deleted by the next sweep of all unowned keys.
    pub fn add_unowned(&mut self, shard: ShardId, batch: &mut Batch) {
        self.add_without_range(shard, Origin::Spared, batch);
        // Restart any sweep in progress, since it may already have passed these rows.
        self.next = None;
    }

    /// Returns whether `replica` has a range that is waiting to be deleted. A replica can have only one such range at a
    /// time.
    pub fn has(&self, shard: ShardId, replica: ReplicaId) -> bool {
        self.ranges.contains_key(&(shard, Origin::Replica(replica)))
    }

    /// Restarts the grace period, if any rows are being spared. After a restart, the other nodes may need that time to
    /// start too.
    pub fn renew_sparing(&mut self, election_ticks: u64) {
        if self.ranges.keys().any(|(_, origin)| *origin == Origin::Spared) {
            self.spared_ticks = SPARED_ELECTIONS * WAITING_FACTOR * election_ticks;
        }
    }

    /// Returns whether `shard` has lost rows by skipping a split, and has left them to the sweep of unowned keys.
    pub fn has_spared(&self, shard: ShardId) -> bool {
        self.ranges.contains_key(&(shard, Origin::Spared))
    }

    pub fn is_sparing(&self) -> bool {
        self.spared_ticks > 0
    }

    pub fn stop_sparing(&mut self) {
        self.spared_ticks = 0;
    }

    pub fn tick(&mut self, is_data_awaited: bool) {
        self.spared_ticks = self.spared_ticks.saturating_sub(if is_data_awaited { 1 } else { WAITING_FACTOR });
    }

    /// Returns the garbage ranges whose bounds are known.
    pub fn ranges(&self) -> impl Iterator<Item = &KeyRange> {
        self.ranges.values().flatten()
    }

    /// Returns whether there is nothing left to delete.
    pub fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    /// Returns the number of garbage ranges whose bounds are unknown.
    pub fn unknown(&self) -> usize {
        self.ranges.values().filter(|range| range.is_none()).count()
    }

    /// Returns whether a known garbage range overlaps `range`. Unknown ranges can be ignored, because a snapshot clears
    /// its range before using it.
    pub fn overlaps(&self, range: &KeyRange) -> bool {
        self.ranges().any(|left| left.overlaps(range))
    }

    /// Returns whether only unknown ranges are left, in which case [`Self::sweep`] needs the list of all unowned
    /// ranges.
    pub fn is_next_unknown(&self) -> bool {
        self.unknown() > 0 && self.ranges().next().is_none()
    }

    /// Deletes as many rows as `budget` allows, from the known ranges first. For an unknown range, clears the ranges in
    /// `unowned`.
    pub fn sweep(&mut self, unowned: Vec<KeyRange>, batch: &mut Batch, budget: &mut Budget) -> Result<(), EngineError> {
        let next = self.ranges.iter().min_by_key(|(_, range)| range.is_none());
        let Some((owner, range)) = next.map(|(owner, range)| (*owner, range.clone())) else { return Ok(()) };
        let swept = self.next.clone().filter(|(of, _)| *of == owner).map_or_else(Vec::new, |(_, next)| next);
        for KeyRange { start, end } in range.map_or(unowned, |range| vec![range]) {
            if !end.is_empty() && end <= swept {
                continue;
            }
            if let Some(next) = clear(Table::Data, swept.as_slice().max(&start), &end, batch, budget)? {
                self.next = Some((owner, next));
                return Ok(());
            }
        }
        self.next = None;
        self.ranges.remove(&owner);
        planted!(OverlappedDestroy, return Ok(()));
        batch.delete(Table::Garbage, key(owner.0, owner.1));
        Ok(())
    }
}
