//! The owner of each key on this store:
//! - a replica **holds** the keys of its shard;
//! - a snapshot on its way **reserves** its keys, so that no other replica takes them;
//! - rows of destroyed replicas are **garbage** until they are removed;
//! - those of which no other copy is known are [**remnants**](remnants) instead, which give way to any newer owner.
//!
//! Invariant: the ranges of different shards never overlap (asserted).

pub mod garbage;
pub mod ranges;
pub mod remnants;

use std::collections::BTreeMap;

use self::{
    garbage::Garbage,
    ranges::Ranges,
    remnants::{Remnant, Remnants},
};
use super::{Store, budget::Budget};
use crate::{
    claim::{self, Claim},
    engine::{Batch, EngineError, View},
    log, planted,
    probe::probe,
    store::readers::job::Slice,
    types::{Fact, KeyRange, ReplicaId, ShardId},
    wire::{Leaderless, ServedKeys},
};

pub struct KeySpace {
    held: Ranges,
    reserved: BTreeMap<ShardId, KeyRange>,
    pub garbage: Garbage,
    pub remnants: Remnants,
    /// The keys of remnants that Prophet has reported as served. The next turn drops them.
    pub served: Vec<ServedKeys>,
}

impl KeySpace {
    /// The garbage and the remnants of `view`. Each replica claims its keys when it is opened.
    pub fn open(view: &View) -> Result<KeySpace, EngineError> {
        Ok(KeySpace {
            held: Ranges::default(),
            reserved: BTreeMap::new(),
            garbage: Garbage::open(view)?,
            remnants: Remnants::open(view)?,
            served: Vec::new(),
        })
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
        // A replica that was quarantined in the installation that skips a split still held the keys of its remnant.
        if self.remnants.overlapping(&range).next().is_some() || self.garbage.has(shard, replica) {
            self.garbage.add_unowned(shard, batch);
        } else {
            self.garbage.add(shard, replica, range, batch);
        }
    }

    /// The rows that remnants have in `range`, or only those of `replica`, become garbage in this batch.
    pub fn drop_remnants(&mut self, range: &KeyRange, replica: Option<ReplicaId>, batch: &mut Batch) {
        for part in self.remnants.take(range, replica, batch) {
            let Leaderless { replica, shard, .. } = part.report;
            // Garbage with a known range occupies its keys, and is swept at once.
            if self.is_unused(&shard.range) && !self.garbage.is_sparing() {
                self.discard(shard.id, replica, shard.range, batch);
            } else {
                self.garbage.add_unowned(shard.id, batch);
            }
        }
    }

    /// Whether no replica, snapshot or garbage has any of these keys.
    pub fn is_unused(&self, range: &KeyRange) -> bool {
        self.held.overlapping(range).next().is_none()
            && !self.garbage.overlaps(range)
            && !self.reserved.values().any(|reserved| reserved.overlaps(range))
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

    /// All keys that are neither held, nor reserved, nor kept in a remnant.
    pub fn unowned(&self) -> Vec<KeyRange> {
        let all = KeyRange::all();
        let held = self.held.held_in(&all).map(|(range, _)| range);
        all.without(held.chain(self.reserved.values()).chain(self.remnants.ranges()).cloned().collect())
    }
}

impl Store {
    /// The one way for readable rows to lose their replica. Those of the keys in `copied` have another copy, and become
    /// garbage. All others are kept.
    pub(super) fn give_up_rows(&mut self, rows: &Remnant, copied: Option<&KeyRange>, batch: &mut Batch) {
        planted!(RemoveUnprovenKeys, let copied = Some(rows.range()));
        self.keep_rows(rows, copied, batch);
        if let Some(range) = copied.and_then(|copied| copied.shared_with(rows.range())) {
            self.keys.discard(rows.report.shard.id, rows.report.replica, range, batch);
        }
    }

    /// Makes remnants of the `rows` outside of `copied`.
    pub(super) fn keep_rows(&mut self, rows: &Remnant, copied: Option<&KeyRange>, batch: &mut Batch) {
        for range in rows.range().without(Vec::from_iter(copied.cloned())) {
            probe!(Membership, "a store keeps rows of which it knows no other copy");
            log::info!(shard = %rows.report.shard.id, ?range, "rows are kept until their keys are served elsewhere");
            self.out.facts.push(Fact::RemnantKept { range: range.clone() });
            self.keys.remnants.add(rows.part(range), batch);
            self.due.store_heartbeat = self.now;
        }
    }

    /// Drops the parts of remnants whose keys are served.
    pub(super) fn drop_served_keys(&mut self, batch: &mut Batch) {
        for ServedKeys { replica, range } in std::mem::take(&mut self.keys.served) {
            claim::report(|| Claim::Served(range.clone()));
            self.keys.drop_remnants(&range, Some(replica), batch);
        }
    }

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
