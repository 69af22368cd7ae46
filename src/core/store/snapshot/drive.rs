//! Connects snapshot transfers to the store: calls into the raft groups, and changes the states of their replicas.

use std::collections::BTreeSet;

use super::{
    install::{is_staged_snapshot_intact, ranges_to_clear, replica_missed_split},
    receive::{IncomingSnapshot, SnapshotRejected, build_snapshot_ack, respond},
    send::AckOutcome,
};
use crate::{
    engine::{Batch, EngineError, Table, View, group_key, shard_of},
    log, planted,
    probe::probe,
    raft::{Group, SnapshotVerdict},
    shard::KvMachine,
    store::{
        Store,
        budget::CycleWorkBudget,
        copying::BatchSyncMode,
        keyspace::{garbage::GarbageRanges, orphaned_ranges::OrphanedRange},
        lifecycle::replica::{SnapshotInstallRecord, StateKind},
        panic_guard::catch_replica_fault,
        readers::job::BackgroundWork,
    },
    types::{KeyRange, ReplicaId, ShardId, TraceEvent},
    wire::{SnapshotAck, SnapshotChunk, SnapshotState, decode},
};

impl Store {
    /// Ends an outgoing snapshot, and reports its result to raft.
    pub(in crate::store) fn finish_outgoing_snapshot(
        &mut self,
        (shard, replica): (ShardId, ReplicaId),
        has_arrived: bool,
    ) {
        self.jobs.outgoing_snapshots.stop_sending(shard, replica);
        self.with_group(shard, |group| group.on_snapshot_finished(replica, has_arrived));
        self.mark_dirty(shard);
    }

    /// Handles the receiver's acknowledgement of a snapshot chunk.
    pub(in crate::store) fn on_chunk_ack(&mut self, ack: SnapshotAck) {
        let shard = ack.shard;
        let replica = ack.replica.replica;
        match self.jobs.outgoing_snapshots.acknowledge(&ack, &mut self.peers.send_windows) {
            Some(AckOutcome::ChunksAcked) => _ = self.with_group(shard, |group| group.on_snapshot_progress(replica)),
            Some(AckOutcome::Finished { has_arrived }) => self.finish_outgoing_snapshot((shard, replica), has_arrived),
            None => {}
        }
    }

    /// Handles an incoming snapshot chunk, rejecting it if the disk is full or the replica is quarantined.
    pub(in crate::store) fn step_chunk(&mut self, chunk: SnapshotChunk) {
        // Skip the space check during an installation: chunks that arrive then only poll for its progress.
        let has_space = self.replicas.is_in_state(chunk.raft_message.shard, StateKind::Installing)
            || self.has_space_for_snapshot(&chunk.raft_message);
        if has_space && self.admit_message(&chunk.raft_message) {
            self.receive_chunk(chunk);
        } else if !has_space || self.replicas.quarantined(chunk.raft_message.shard).is_some() {
            // Reject explicitly, or the sender would wait until its timeout.
            respond(&chunk, SnapshotState::Refused, &mut self.cx.pending_output);
        }
    }

    /// Handles a snapshot chunk for a replica that exists on this store.
    fn receive_chunk(&mut self, chunk: SnapshotChunk) {
        let shard = chunk.raft_message.shard;
        if let Some(SnapshotInstallRecord { snapshot_message: header, id, .. }) = self.replicas.installing_mut(shard) {
            // The replica is installing a snapshot. Keep acknowledging chunks of that snapshot: without a response, the
            // sender would start a newer one, which would take just as long to install.
            if (*id, header.from) == (chunk.id, chunk.raft_message.from) {
                probe!(Snapshots, "the sender of a snapshot hears that its installation goes on");
                respond(
                    &chunk,
                    SnapshotState::ChunksStaged(chunk.number.saturating_add(1)),
                    &mut self.cx.pending_output,
                );
            }
            return;
        }
        match self.with_group(shard, |group| group.check_snapshot(&chunk.raft_message)) {
            Some(SnapshotVerdict::Needed) => {}
            Some(SnapshotVerdict::Redundant) => {
                return respond(&chunk, SnapshotState::Done, &mut self.cx.pending_output);
            }
            Some(SnapshotVerdict::Outdated) | None => {
                return respond(&chunk, SnapshotState::Refused, &mut self.cx.pending_output);
            }
        }
        if let Err(SnapshotRejected) =
            self.jobs.incoming_snapshots.accept_chunk(chunk, &mut self.cx.key_space, &mut self.cx.pending_output)
        {
            self.check_membership_soon();
        }
    }

    /// Writes as many received snapshot chunks as the ready cycle's budget allows, and starts installing each snapshot
    /// that is complete.
    pub(in crate::store) fn stage_incoming_snapshots(
        &mut self,
        batch: &mut Batch,
    ) -> Result<BatchSyncMode, EngineError> {
        let mut sync_mode = BatchSyncMode::Deferred;
        let mut budget = CycleWorkBudget::with_bytes(self.cx.config.snapshot_chunk_bytes);
        for shard in self.jobs.incoming_snapshots.shards_with_ready_chunks() {
            match self.jobs.incoming_snapshots.stage_chunks(shard, batch, &mut budget, &self.replicas, &mut self.cx) {
                Ok(Some(complete)) => {
                    let has_begun = self.validate_and_install_snapshot(complete, batch)?;
                    if has_begun {
                        sync_mode = BatchSyncMode::Blocking;
                    }
                }
                Ok(None) => {}
                Err(fault) => self.quarantine(shard, fault.0),
            }
        }
        if self.jobs.incoming_snapshots.has_staged_rows_to_delete() {
            let rows = (&batch.view().clone(), &[][..], self.cx.config.snapshot_chunk_bytes);
            self.jobs.background_reads.try_run_background_work(BackgroundWork::AbortedSnapshotCleanup, rows, || {
                self.jobs.incoming_snapshots.delete_stale_staged_rows(batch, &mut budget)
            })?;
        }
        Ok(sync_mode)
    }

    /// Resumes the raft snapshot installations that are recorded on disk, except for replicas that could not be opened.
    /// Returns the ids under which those snapshots have rows in the staging table, which must be kept.
    pub(in crate::store) fn resume_snapshot_installations(
        &mut self,
        view: &View,
    ) -> Result<BTreeSet<u64>, EngineError> {
        let mut staging_ids = BTreeSet::new();
        for row in view.scan(Table::Install, &[], &[])? {
            let (key, row) = row?;
            let shard = shard_of(&key)?;
            let read = decode(&row)
                .ok()
                .filter(|installing: &SnapshotInstallRecord| installing.snapshot_message.shard == shard);
            let Some(mut installing) = read else {
                // Without the installation record, there is no way to tell which of the replica's rows were already
                // deleted.
                self.quarantine(shard, "the installation record cannot be decoded".into());
                continue;
            };
            staging_ids.insert(installing.snapshot_staging_id);
            installing.snapshot_message.range.iter().for_each(|range| self.cx.key_space.reserve(shard, range.clone()));
            if self.replicas.group(shard).is_some() {
                let ranges = ranges_to_clear(&installing.snapshot_message, &self.replicas, &self.cx.key_space.garbage);
                installing.ranges_to_clear = if installing.has_deleted_old_rows { Vec::new() } else { ranges };
                probe!(Snapshots, "a start goes on with an interrupted installation");
                self.begin_snapshot_install(shard, installing);
            } else if let Some(quarantined) = self.replicas.quarantined_mut(shard) {
                quarantined.snapshot_staging_id = Some(installing.snapshot_staging_id);
            }
        }
        Ok(staging_ids)
    }

    /// Validates a fully staged snapshot, and starts installing it if raft still needs it. Returns whether the
    /// installation started.
    fn validate_and_install_snapshot(
        &mut self,
        incoming: IncomingSnapshot,
        batch: &mut Batch,
    ) -> Result<bool, EngineError> {
        let shard = incoming.snapshot_message.shard;
        let range = incoming.snapshot_message.range.clone().expect("snapshot header has a range");
        let may_install = is_staged_snapshot_intact(&incoming, batch.view())?
            && self.cx.key_space.orphaned_ranges.are_superseded_by(&range, incoming.snapshot_message.epoch)
            && self.with_group(shard, |group| group.check_snapshot(&incoming.snapshot_message))
                == Some(SnapshotVerdict::Needed)
            && !self.replicas.is_in_state(shard, StateKind::Removing);
        if !may_install {
            probe!(Snapshots, "a snapshot is not needed any more when its last chunk is staged");
            self.jobs.incoming_snapshots.clean_up_aborted(&incoming, &mut self.cx.key_space);
            self.cx.pending_output.send_after_commit.push(build_snapshot_ack(
                &incoming.snapshot_message,
                incoming.snapshot_id,
                SnapshotState::Refused,
            ));
            return Ok(false);
        }
        self.cx.key_space.drop_orphaned_ranges(&range, None, batch);
        if replica_missed_split(&incoming.snapshot_message, &self.replicas) {
            self.keep_split_off_rows(shard, &range, batch);
        }
        let IncomingSnapshot { snapshot_message: header, snapshot_id: id, staging_id, bypasses_staging, .. } = incoming;
        let to_clear = if bypasses_staging {
            // The snapshot's rows were written directly to the data table, so there are no staged rows to move and no
            // old rows to clear. Remove the record that marks the snapshot as unfinished, or those rows would be
            // deleted after a crash. The `SnapshotInstallRecord` below takes its place in the same batch.
            GarbageRanges::mark_snapshot_finished(shard, batch);
            Vec::new()
        } else {
            ranges_to_clear(&header, &self.replicas, &self.cx.key_space.garbage)
        };
        let installing = SnapshotInstallRecord {
            snapshot_message: header,
            id,
            snapshot_staging_id: staging_id,
            has_deleted_old_rows: bypasses_staging,
            ranges_to_clear: to_clear,
            next_key_to_move: None,
        };
        installing.write_to_batch(batch);
        let replica = installing.snapshot_message.to.replica;
        let index = Group::<KvMachine>::snapshot_index(&installing.snapshot_message);
        probe!(
            Snapshots,
            self.cx.pending_requests.count_of(shard) > 0,
            "a snapshot begins to replace the rows while reads wait"
        );
        self.cx.pending_output.trace_events.push(TraceEvent::InstallingSnapshot { shard, replica, index });
        self.begin_snapshot_install(shard, installing);
        Ok(true)
    }

    /// Preserves the rows outside `range` that the replica of `shard` loses by installing a snapshot from after a
    /// split. The snapshot contains no copy of those rows.
    fn keep_split_off_rows(&mut self, shard: ShardId, range: &KeyRange, batch: &mut Batch) {
        // Do not delete the split-off rows now, but schedule a later sweep of the rows that no replica owns. A sweep
        // that is already in progress restarts, so that it covers these rows too. They are also recorded as orphaned
        // below, which keeps them until their keys are served elsewhere.
        probe!(Snapshots, "a replica that skips a split spares the rows of the other half");
        self.cx.key_space.garbage.add_with_grace_period(shard, self.cx.config.group.election_ticks as u64, batch);
        planted!(DeleteRowsOfSkippedSplit, return);
        let group = self.replicas.group(shard).expect("replica is open after checking the snapshot");
        let rows = OrphanedRange::new(group, group.machine().expect("only a replica with data skips a split"));
        self.keep_as_orphaned(&rows, Some(range), batch);
    }

    /// Continues installing all received raft snapshots. A snapshot whose rows are now all in the data table is passed
    /// to raft in this ready cycle. Returns those snapshots.
    pub(in crate::store) fn advance_installations(
        &mut self,
        batch: &mut Batch,
    ) -> Result<Vec<SnapshotInstallRecord>, EngineError> {
        let mut budget = CycleWorkBudget::with_bytes(self.cx.config.snapshot_chunk_bytes);
        let mut in_place = Vec::new();
        let mut failed = Vec::new();
        for shard in self.replicas.in_state(StateKind::Installing).clone() {
            if budget.is_exhausted() {
                break;
            }
            let installing = self.replicas.installing_mut(shard).expect("it is listed as installing");
            let rows = (&batch.view().clone(), &[][..], self.cx.config.snapshot_chunk_bytes);
            let work = || catch_replica_fault(|| installing.advance_install(batch, &mut budget));
            match self.jobs.background_reads.try_run_background_work(
                BackgroundWork::SnapshotInstallations,
                rows,
                work,
            )? {
                Some(Ok(true)) => in_place.push(shard),
                Some(Ok(false)) | None => {}
                Some(Err(fault)) => failed.push((shard, fault.0)),
            }
        }
        self.quarantine_all(failed);
        let installed: Vec<_> = in_place.into_iter().map(|shard| self.finish_snapshot_install(shard)).collect();
        for installing in &installed {
            let header = installing.snapshot_message.clone();
            let shard = header.shard;
            self.with_group(shard, |group| group.step_installed_snapshot(header));
            self.mark_dirty(shard);
        }
        Ok(installed)
    }

    /// Completes the installation of the snapshots that raft accepted in this ready cycle. Releases the key range that
    /// was reserved for each snapshot, since its replica now owns those keys, and acknowledges the snapshot to its
    /// sender.
    ///
    /// A replica that was quarantined while raft processed the snapshot has the new rows but its old metadata. Its
    /// record in `Table::Install` is kept, so that the installation resumes when the replica is reopened.
    pub(in crate::store) fn acknowledge_installed_snapshots(
        &mut self,
        installed: Vec<SnapshotInstallRecord>,
        batch: &mut Batch,
    ) {
        for SnapshotInstallRecord { snapshot_message: header, id, snapshot_staging_id, .. } in installed {
            if let Some(quarantined) = self.replicas.quarantined_mut(header.shard) {
                quarantined.snapshot_staging_id = Some(snapshot_staging_id);
                continue;
            }
            log::info!(shard = %header.shard, from = %header.from.store, "a snapshot is installed");
            self.cx.key_space.release_reserved_range(header.shard);
            let replica = &mut self.replicas[header.shard];
            if let Some(revision) = replica.machine().map(KvMachine::revision) {
                replica.change_histories.reset(revision, self.jobs.history_budget.is_backup_active());
            }
            batch.delete(Table::Install, group_key(header.shard));
            self.cx.pending_output.send_after_commit.push(build_snapshot_ack(&header, id, SnapshotState::Done));
        }
    }
}
