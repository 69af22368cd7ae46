//! Installs a snapshot incrementally: deletes the replica's old rows, and then moves the staged rows into place. The
//! progress is persisted ([`Table::Install`]), so that the installation resumes after a crash. The last batch writes
//! the raft state together with the state machine's metadata.
//!
//! Invariants:
//! - a replica is inactive while its data is being replaced: it receives no ticks or messages, and rejects requests. It
//!   is not destroyed either, unless it is quarantined (story `no_read_sees_a_half_installed_snapshot`);
//! - an installation begins only if raft will accept the snapshot, and nothing can change that before it finishes
//!   (simulator check `Quarantined`);
//! - staged rows are moved only after all old rows are deleted. The batch that moves the first row also records that
//!   the deletion is complete (story `an_installation_survives_crashes`);
//! - the installation record is deleted in the batch in which raft accepts the snapshot, or in the batch that destroys
//!   the replica (test `the_receiver_of_a_snapshot_crashes_at_every_step`).

use bytes::Bytes;

use super::receive::IncomingSnapshot;
use crate::{
    engine::{Batch, EngineError, Table, View, group_key, staged_row_key},
    log, planted,
    raft::Group,
    shard::KvMachine,
    store::{
        budget::{CycleWorkBudget, delete_within_budget, read_within_budget},
        keyspace::garbage::GarbageRanges,
        lifecycle::replica::{Replicas, SnapshotInstallRecord},
        panic_guard::catch_replica_fault,
    },
    types::{KeyRange, Shard},
    wire::{RaftMessage, encode},
};

impl SnapshotInstallRecord {
    /// Returns the key range of the snapshot.
    pub fn range(&self) -> Option<&KeyRange> {
        self.snapshot_message.range.as_ref()
    }

    pub(super) fn write_to_batch(&self, batch: &mut Batch) {
        batch.put(Table::Install, group_key(self.snapshot_message.shard), encode(self).into());
    }

    /// Continues installing a raft snapshot until `budget` is exhausted: deletes the replica's old rows, and then moves
    /// the snapshot's rows from the staging table into the data table. Returns true once all rows are moved.
    pub(super) fn advance_install(
        &mut self,
        batch: &mut Batch,
        budget: &mut CycleWorkBudget,
    ) -> Result<bool, EngineError> {
        while let Some(range) = self.ranges_to_clear.first_mut().filter(|_| !budget.is_exhausted()) {
            match delete_within_budget(Table::Data, &range.start, &range.end, batch, budget)? {
                Some(next) => range.start = next,
                None => drop(self.ranges_to_clear.remove(0)),
            }
        }
        if !self.ranges_to_clear.is_empty() {
            return Ok(false);
        }
        planted!(ClearSnapshotRowsTwice, self.has_deleted_old_rows = true);
        if !self.has_deleted_old_rows {
            self.has_deleted_old_rows = true;
            self.write_to_batch(batch);
        }
        self.move_staged_rows(batch, budget)
    }

    /// Moves staged rows into the data table, as many as `budget` allows. Returns true once none are left.
    fn move_staged_rows(&mut self, batch: &mut Batch, budget: &mut CycleWorkBudget) -> Result<bool, EngineError> {
        assert!(self.has_deleted_old_rows, "moving snapshot rows before the old rows are deleted");
        let first = staged_row_key(self.snapshot_staging_id, &[]);
        let end = staged_row_key(self.snapshot_staging_id + 1, &[]);
        let range = self.snapshot_message.range.as_ref().expect("snapshot header has a range");
        let staged = batch.scan(Table::Stage, self.next_key_to_move.as_ref().unwrap_or(&first), &end)?;
        let (rows, rest) = read_within_budget(staged, Bytes::len, budget)?;
        for (staged, value) in rows {
            let key = staged[first.len()..].to_vec();
            if !range.contains(&key) {
                return Err(EngineError::CorruptRow(format!(
                    "{}: snapshot contains a key outside its range",
                    self.snapshot_message.shard
                )));
            }
            batch.put(Table::Data, key, value);
            batch.delete(Table::Stage, staged);
        }
        self.next_key_to_move = rest;
        Ok(self.next_key_to_move.is_none())
    }
}

/// Returns whether the local replica has keys outside the range of the incoming raft snapshot `header`. That happens if
/// the shard was split, and the replica never applied the split.
pub fn replica_missed_split(header: &RaftMessage, replicas: &Replicas) -> bool {
    header.range.as_ref().zip(replicas.descriptor(header.shard)).is_some_and(|(new, old)| !new.covers(&old.range))
}

/// Returns the key ranges to clear before installing a raft snapshot: the snapshot's range, and the replica's old
/// range. The old range is omitted if the shard has been split and the replica never applied that split. The rows that
/// were split off are then left to a later sweep, which deletes the rows that no replica owns.
pub fn ranges_to_clear(header: &RaftMessage, replicas: &Replicas, garbage: &GarbageRanges) -> Vec<KeyRange> {
    let old = replicas.descriptor(header.shard).filter(|_| !garbage.has_deferred_rows(header.shard));
    header.range.iter().chain(old.map(|old| &old.range)).cloned().collect()
}

/// Returns whether the staged rows match the sender's stats, and the snapshot's shard and range match its header.
pub fn is_staged_snapshot_intact(incoming: &IncomingSnapshot, view: &View) -> Result<bool, EngineError> {
    let header = &incoming.snapshot_message;
    let shard = incoming.snapshot_message.shard;
    let senders_machine = catch_replica_fault(|| Group::<KvMachine>::machine_from_snapshot(header, view))?;
    let is_same = |machine: &KvMachine| {
        let Shard { id, range, .. } = machine.shard();
        machine.stats() == incoming.received_row_stats && *id == shard && Some(range) == header.range.as_ref()
    };
    if !senders_machine.as_ref().is_ok_and(is_same) {
        let error = senders_machine.err().map(|fault| fault.0);
        log::error!(%shard, error, "rejected a snapshot: its rows do not match the sender's checksum");
        return Ok(false);
    }
    Ok(true)
}
