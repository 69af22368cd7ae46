//! Rows of destroyed replicas. Each turn removes a slice of them, so that a large replica does not hold up the store.
//! The list is durable. A range stays occupied until it is empty, so that a new replica does not take old rows for its
//! own.
//!
//! If the keys of a destroyed replica could not be read, all rows without an owner are removed in the end. So are
//! the rows that a replica loses when a snapshot skips a split, but those are [spared](Garbage::spare) at first.
//!
//! Invariant: a range becomes garbage in the batch that removes its owner. That of an unfinished snapshot is garbage on
//! the disk from its first row on (check R).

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

/// The shard that owned the rows, and how they became garbage.
type Owner = (ShardId, Origin);

/// Rows are spared for so many election timeouts, and so many times as long while a replica waits for its data.
const SPARED_ELECTIONS: u64 = 4;
const WAITING_FACTOR: u64 = 16;

/// The ranges that are still to be swept.
#[derive(Default)]
pub struct Garbage {
    /// `None` if the range is not known. On disk that is an empty row.
    ranges: BTreeMap<Owner, Option<KeyRange>>,
    /// Where the last sweep ended. The removed rows before it would slow down the next one.
    next: Option<(Owner, Vec<u8>)>,
    /// The ticks for which rows without an owner stay, if a replica waits for its data all that time.
    spared_ticks: u64,
}

impl Garbage {
    /// The garbage on disk.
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

    /// The rows of `range` lose their owner in this batch.
    pub fn add(&mut self, shard: ShardId, replica: ReplicaId, range: KeyRange, batch: &mut Batch) {
        batch.put(Table::Garbage, key(shard, Origin::Replica(replica)), encode(&range).into());
        self.ranges.insert((shard, Origin::Replica(replica)), Some(range));
    }

    /// A snapshot of `shard` begins to write its rows into `range`. They are garbage only on the disk, so that the next
    /// start removes them, in any release.
    pub fn mark_unfinished(shard: ShardId, range: &KeyRange, batch: &mut Batch) {
        planted!(KeepUnfinishedRows, return);
        batch.put(Table::Garbage, key(shard, Origin::UnfinishedSnapshot), encode(range).into());
    }

    /// That snapshot is complete, and this batch records its installation.
    pub fn mark_finished(shard: ShardId, batch: &mut Batch) {
        batch.delete(Table::Garbage, key(shard, Origin::UnfinishedSnapshot));
    }

    /// That snapshot is given up, so its rows are swept now.
    pub fn add_unfinished(&mut self, shard: ShardId, range: KeyRange) {
        let earlier = self.ranges.insert((shard, Origin::UnfinishedSnapshot), Some(range));
        assert!(earlier.is_none(), "{shard}: a snapshot has written its rows before those of the last one were swept");
    }

    /// The ranges of the snapshots that are marked as unfinished. One that is given up has its mark until it is swept.
    pub fn unfinished(view: &View) -> Result<Vec<KeyRange>, EngineError> {
        let ranges = Garbage::open(view)?.ranges.into_iter();
        Ok(ranges
            .filter(|((_, origin), _)| *origin == Origin::UnfinishedSnapshot)
            .filter_map(|(_, range)| range)
            .collect())
    }

    /// Rows somewhere lose their owner in this batch; the replica's range could not be read.
    pub fn add_unknown(&mut self, shard: ShardId, replica: ReplicaId, batch: &mut Batch) {
        self.add_without_range(shard, Origin::Replica(replica), batch);
    }

    fn add_without_range(&mut self, shard: ShardId, origin: Origin, batch: &mut Batch) {
        batch.put(Table::Garbage, key(shard, origin), Bytes::new());
        self.ranges.insert((shard, origin), None);
    }

    /// The replica of `shard` is about to skip a split. Its rows of the other half stay for a while, and occupy no
    /// keys: the leader of that half may need them to repair a value before it can send its own snapshot.
    pub fn spare(&mut self, shard: ShardId, election_ticks: u64, batch: &mut Batch) {
        self.add_unowned(shard, batch);
        self.renew_sparing(election_ticks);
    }

    /// Some rows of `shard` lose their owner in this batch, and their keys are not to be occupied. They go with all
    /// rows without an owner.
    pub fn add_unowned(&mut self, shard: ShardId, batch: &mut Batch) {
        self.add_without_range(shard, Origin::Spared, batch);
        // A sweep under way may have passed these rows.
        self.next = None;
    }

    /// Whether rows of this replica are still to be swept. It can have only one such range at a time.
    pub fn has(&self, shard: ShardId, replica: ReplicaId) -> bool {
        self.ranges.contains_key(&(shard, Origin::Replica(replica)))
    }

    /// Spared rows get their whole time again. After a start the other nodes may need that time to start too.
    pub fn renew_sparing(&mut self, election_ticks: u64) {
        if self.ranges.keys().any(|(_, origin)| *origin == Origin::Spared) {
            self.spared_ticks = SPARED_ELECTIONS * WAITING_FACTOR * election_ticks;
        }
    }

    /// Whether the rows that `shard` has lost by a skipped split are left to a sweep.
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

    /// The known ranges.
    pub fn ranges(&self) -> impl Iterator<Item = &KeyRange> {
        self.ranges.values().flatten()
    }

    /// Whether there is no garbage.
    pub fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    /// The number of unknown ranges.
    pub fn unknown(&self) -> usize {
        self.ranges.values().filter(|range| range.is_none()).count()
    }

    /// Whether a known range overlaps `range`. Unknown ones do not count: a snapshot clears its range before it uses
    /// it.
    pub fn overlaps(&self, range: &KeyRange) -> bool {
        self.ranges().any(|left| left.overlaps(range))
    }

    /// Whether only unknown ranges are left. [`Self::sweep`] needs all keys without an owner for them.
    pub fn is_next_unknown(&self) -> bool {
        self.unknown() > 0 && self.ranges().next().is_none()
    }

    /// Removes as many rows as `budget` allows, known ranges first.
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
