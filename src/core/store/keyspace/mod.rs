//! The owner of each key on this store:
//! - a replica **holds** the keys of its shard;
//! - a snapshot on its way **reserves** its keys, so that no other replica takes them;
//! - rows of destroyed replicas are **garbage** until they are removed.
//!
//! Invariant: the ranges of different shards never overlap (asserted).

pub mod garbage;
pub mod ranges;

use std::collections::BTreeMap;

use self::{garbage::Garbage, ranges::Ranges};
use super::{Store, budget::Budget};
use crate::{
    engine::{Batch, EngineError},
    store::readers::job::Slice,
    types::{KeyRange, ReplicaId, ShardId},
};

pub struct KeySpace {
    held: Ranges,
    reserved: BTreeMap<ShardId, KeyRange>,
    pub garbage: Garbage,
}

impl KeySpace {
    pub fn new(garbage: Garbage) -> KeySpace {
        KeySpace { held: Ranges::default(), reserved: BTreeMap::new(), garbage }
    }

    /// Whether no other shard has a replica, a snapshot or garbage in this range.
    pub fn is_free(&self, shard: ShardId, range: &KeyRange) -> bool {
        self.held.overlapping(range).all(|other| other == shard)
            && !self.garbage.overlaps(range)
            && !self.reserved.iter().any(|(other, reserved)| *other != shard && reserved.overlaps(range))
    }

    /// The replica of `shard` holds `range`, instead of what it held before.
    pub fn hold(&mut self, shard: ShardId, range: &KeyRange) {
        assert!(self.is_free(shard, range), "{shard} {range:?} overlaps the keys of another owner");
        self.held.set(shard, range);
    }

    /// The replica of `shard` holds nothing any more. Gives what it held.
    pub fn release(&mut self, shard: ShardId) -> Option<KeyRange> {
        self.held.remove(shard)
    }

    /// The rows of `range`, which were those of this replica, become garbage in this batch.
    pub fn discard(&mut self, shard: ShardId, replica: ReplicaId, range: KeyRange, batch: &mut Batch) {
        let holder = self.held.overlapping(&range).next();
        assert!(holder.is_none(), "{shard} {range:?} would be swept, and {holder:?} holds some of these keys");
        self.garbage.add(shard, replica, range, batch);
    }

    /// The keys of the replica of `shard`, if they are known.
    pub fn held_by(&self, shard: ShardId) -> Option<&KeyRange> {
        self.held.of(shard)
    }

    /// The shards with a replica that holds some of these keys, ascending by range.
    pub fn shards_in(&self, range: &KeyRange) -> Vec<ShardId> {
        self.held.overlapping(range).collect()
    }

    /// A snapshot of `shard` reserves `range`.
    pub fn reserve(&mut self, shard: ShardId, range: KeyRange) {
        assert!(self.is_free(shard, &range), "{shard} {range:?} overlaps the keys of another owner");
        self.reserved.insert(shard, range);
    }

    pub fn end_reservation(&mut self, shard: ShardId) {
        self.reserved.remove(&shard);
    }

    /// Ends the reservation of `shard`. It holds these keys instead, since rows of its snapshot may lie there.
    pub fn hold_reserved(&mut self, shard: ShardId) {
        let Some(range) = self.reserved.remove(&shard) else { return };
        if self.held.of(shard).is_some_and(|held| !held.covers(&range)) {
            self.held.set(shard, &range);
        }
    }

    /// The shards with a reservation.
    pub fn reserved(&self) -> impl ExactSizeIterator<Item = ShardId> {
        self.reserved.keys().copied()
    }

    /// All keys that are neither held nor reserved.
    pub fn unowned(&self) -> Vec<KeyRange> {
        let all = KeyRange::all();
        let held = self.held.held_in(&all).map(|(range, _)| range);
        all.without(held.chain(self.reserved.values()).cloned().collect())
    }
}

impl Store {
    /// Whether garbage can be swept. If the range of a destroyed replica is unknown, all rows without an owner are
    /// swept. That must wait while the range of a quarantined replica is unknown, since its rows seem to have no owner.
    /// It must also wait while a snapshot reserves keys: the sweep would skip them, and old rows would stay if the
    /// snapshot is given up.
    pub(super) fn may_sweep(&self) -> bool {
        let is_due = || self.keys.reserved().len() == 0 && !self.keys.garbage.is_sparing();
        self.keys.garbage.ranges().next().is_some() || self.has_unowned_rows() && is_due()
    }

    /// Whether keys without an owner may have rows that a sweep will remove.
    pub(super) fn has_unowned_rows(&self) -> bool {
        let are_known = || self.replicas.all_quarantined().all(|(shard, _)| self.keys.held_by(shard).is_some());
        self.keys.garbage.unknown() > 0 && are_known()
    }

    pub(super) fn tick_garbage(&mut self) {
        self.keys.garbage.tick(self.replicas.awaits_data());
        if self.is_disk_full() {
            self.keys.garbage.stop_sparing();
        }
    }

    /// Removes a slice of garbage.
    pub(super) fn sweep_garbage(&mut self, batch: &mut Batch) -> Result<(), EngineError> {
        if !self.may_sweep() {
            return Ok(());
        }
        let mut budget = Budget::of_bytes(self.config.snapshot_chunk_bytes);
        let unowned = if self.keys.garbage.is_next_unknown() { self.keys.unowned() } else { Vec::new() };
        let rows = (&batch.view().clone(), &[][..], self.config.snapshot_chunk_bytes);
        self.readers.try_slice(Slice::Garbage, rows, || self.keys.garbage.sweep(unowned, batch, &mut budget)).map(drop)
    }
}
