//! Connects snapshot transfers to the store: calls into the raft groups, and changes the states of their replicas.

use std::collections::BTreeSet;

use super::{
    install::{is_intact, skips_split, to_clear},
    receive::{Occupied, Receiving, ack, answer},
    send::Progress,
};
use crate::{
    engine::{Batch, EngineError, Table, View, group_key, shard_of},
    log, planted,
    probe::probe,
    raft::{Group, SnapshotUse},
    shard::KvMachine,
    store::{
        Store,
        budget::Budget,
        contained::contained_rows,
        copying::Commit,
        feature::context,
        keyspace::{garbage::Garbage, remnants::Remnant},
        lifecycle::replica::{Installing, State},
        readers::job::Slice,
    },
    types::{Fact, KeyRange, ReplicaId, ShardId},
    wire::{SnapshotAck, SnapshotChunk, SnapshotState, decode},
};

impl Store {
    /// Ends an outgoing snapshot, and reports its result to raft.
    pub(in crate::store) fn end_snapshot(&mut self, (shard, replica): (ShardId, ReplicaId), has_arrived: bool) {
        self.features.sending.end(shard, replica);
        self.with_group(shard, |group| group.snapshot_ended(replica, has_arrived));
        self.touch(shard);
    }

    /// Handles the receiver's acknowledgement of a snapshot chunk.
    pub(in crate::store) fn chunk_ack(&mut self, ack: SnapshotAck) {
        let (shard, replica) = (ack.shard, ack.replica.replica);
        match self.features.sending.acknowledge(&ack, &mut self.windows) {
            Some(Progress::Moved) => _ = self.with_group(shard, |group| group.snapshot_moves(replica)),
            Some(Progress::Ended { has_arrived }) => self.end_snapshot((shard, replica), has_arrived),
            None => {}
        }
    }

    /// Handles an incoming snapshot chunk, rejecting it if the disk is full or the replica is quarantined.
    pub(in crate::store) fn step_chunk(&mut self, chunk: SnapshotChunk) {
        // Skip the space check during an installation: chunks that arrive then only poll for its progress.
        let has_space =
            self.replicas.is(chunk.head.shard, State::Installing) || self.has_space_for_snapshot(&chunk.head);
        if has_space && self.admit_message(&chunk.head) {
            self.take_chunk(chunk);
        } else if !has_space || self.replicas.quarantined(chunk.head.shard).is_some() {
            // Reject explicitly, or the sender would wait until its timeout.
            answer(&chunk, SnapshotState::Refused, &mut self.out);
        }
    }

    /// Handles a snapshot chunk for a replica that exists on this store.
    fn take_chunk(&mut self, chunk: SnapshotChunk) {
        let shard = chunk.head.shard;
        if let Some(Installing { head, id, .. }) = self.replicas.installing_mut(shard) {
            // Report progress. Without a response, the sender would start a newer snapshot, which would take just as
            // long to install.
            if (*id, head.from) == (chunk.id, chunk.head.from) {
                planted!(InstallSilently, return);
                probe!(Snapshots, "the sender of a snapshot hears that its installation goes on");
                answer(&chunk, SnapshotState::Has(chunk.number.saturating_add(1)), &mut self.out);
            }
            return;
        }
        match self.with_group(shard, |group| group.judge_snapshot(&chunk.head)) {
            Some(SnapshotUse::Needed) => {}
            Some(SnapshotUse::Useless) => return answer(&chunk, SnapshotState::Done, &mut self.out),
            Some(SnapshotUse::Outdated) | None => return answer(&chunk, SnapshotState::Refused, &mut self.out),
        }
        if let Err(Occupied) = self.features.receiving.take(chunk, &mut self.keys, &mut self.out) {
            self.ask_membership_soon();
        }
    }

    /// Stages as many received chunks as the turn's budget allows, and starts installing each snapshot that is
    /// complete.
    pub(in crate::store) fn work_on_receiving(&mut self, batch: &mut Batch) -> Result<Commit, EngineError> {
        let mut commit = Commit::Deferred;
        let mut budget = Budget::of_bytes(self.config.snapshot_chunk_bytes);
        for shard in self.features.receiving.with_chunks() {
            match self.features.receiving.stage_chunks(shard, batch, &mut budget, &mut context!(self)) {
                Ok(Some(complete)) => {
                    let has_begun = self.check_and_install(complete, batch)?;
                    if has_begun {
                        commit = Commit::Awaited;
                    }
                }
                Ok(None) => {}
                Err(why) => self.quarantine(shard, why),
            }
        }
        if self.features.receiving.has_stale_rows() {
            let rows = (&batch.view().clone(), &[][..], self.config.snapshot_chunk_bytes);
            self.readers.try_slice(Slice::Stages, rows, || self.features.receiving.sweep_stages(batch, &mut budget))?;
        }
        Ok(commit)
    }

    /// Resumes the snapshot installations that are recorded on disk, except for replicas that could not be opened.
    /// Returns the staging ids whose rows are still needed.
    pub(in crate::store) fn read_installing(&mut self, view: &View) -> Result<BTreeSet<u64>, EngineError> {
        let mut stages = BTreeSet::new();
        for row in view.scan(Table::Install, &[], &[])? {
            let (key, row) = row?;
            let shard = shard_of(&key)?;
            let read = decode(&row).ok().filter(|installing: &Installing| installing.head.shard == shard);
            let Some(mut installing) = read else {
                // Without the record, there is no way to tell which of the replica's rows were already deleted.
                self.quarantine(shard, "the installation record cannot be decoded".into());
                continue;
            };
            stages.insert(installing.stage);
            installing.head.range.iter().for_each(|range| self.keys.reserve(shard, range.clone()));
            if self.replicas.group(shard).is_some() {
                let ranges = to_clear(&installing.head, &self.replicas, &self.keys.garbage);
                installing.to_clear = if installing.is_cleared { Vec::new() } else { ranges };
                probe!(Snapshots, "a start goes on with an interrupted installation");
                self.begin_install(shard, installing);
            } else if let Some(quarantined) = self.replicas.quarantined_mut(shard) {
                quarantined.stage = Some(installing.stage);
            }
        }
        Ok(stages)
    }

    /// Validates a fully staged snapshot, and starts installing it if raft still needs it. Returns whether the
    /// installation started.
    fn check_and_install(&mut self, receiving: Receiving, batch: &mut Batch) -> Result<bool, EngineError> {
        let shard = receiving.head.shard;
        let range = receiving.head.range.clone().expect("a snapshot is received under its range");
        let may_install = is_intact(&receiving, batch.view())?
            && self.keys.remnants.yield_to(&range, receiving.head.epoch)
            && self.with_group(shard, |group| group.judge_snapshot(&receiving.head)) == Some(SnapshotUse::Needed)
            && !self.replicas.is(shard, State::Removing);
        if !may_install {
            probe!(Snapshots, "a snapshot is not needed any more when its last chunk is staged");
            self.features.receiving.give_up(&receiving, &mut self.keys);
            self.out.send_after_commit.push(ack(&receiving.head, receiving.id, SnapshotState::Refused));
            return Ok(false);
        }
        self.keys.drop_remnants(&range, None, batch);
        if skips_split(&receiving.head, &self.replicas) {
            self.spare_other_half(shard, &range, batch);
        }
        let Receiving { head, id, stage, is_in_place, .. } = receiving;
        let to_clear = if is_in_place {
            // From here on, the installation record protects the rows. Nothing was staged, so nothing has to be moved.
            Garbage::mark_finished(shard, batch);
            Vec::new()
        } else {
            to_clear(&head, &self.replicas, &self.keys.garbage)
        };
        let installing = Installing { head, id, stage, is_cleared: is_in_place, to_clear, next: None };
        installing.write(batch);
        let (replica, index) = (installing.head.to.replica, Group::<KvMachine>::snapshot_index(&installing.head));
        probe!(Snapshots, self.waiting.count_of(shard) > 0, "a snapshot begins to replace the rows while reads wait");
        self.out.facts.push(Fact::Installing { shard, replica, index });
        self.begin_install(shard, installing);
        Ok(true)
    }

    /// Preserves the rows outside `range` that the replica of `shard` loses by installing a snapshot from after a
    /// split. The snapshot contains no copy of those rows.
    fn spare_other_half(&mut self, shard: ShardId, range: &KeyRange, batch: &mut Batch) {
        // If the shard already has spared rows, the same sweep covers these too, and has to start over.
        probe!(Snapshots, "a replica that skips a split spares the rows of the other half");
        self.keys.garbage.spare(shard, self.config.group.election_ticks as u64, batch);
        planted!(SweepSkippedHalf, return);
        let group = self.replicas.group(shard).expect("it has just judged the snapshot");
        let rows = Remnant::new(group, group.machine().expect("only a replica with data skips a split"));
        self.keep_rows(&rows, Some(range), batch);
    }

    /// Continues all snapshot installations. Passes those whose rows are all in place to raft in this turn, and returns
    /// them.
    pub(in crate::store) fn work_on_installing(&mut self, batch: &mut Batch) -> Result<Vec<Installing>, EngineError> {
        let mut budget = Budget::of_bytes(self.config.snapshot_chunk_bytes);
        let (mut in_place, mut broken) = (Vec::new(), Vec::new());
        for shard in self.replicas.in_state(State::Installing).clone() {
            if budget.is_over() {
                break;
            }
            let installing = self.replicas.installing_mut(shard).expect("it is listed as installing");
            let rows = (&batch.view().clone(), &[][..], self.config.snapshot_chunk_bytes);
            let work = || contained_rows(|| installing.work(batch, &mut budget));
            match self.readers.try_slice(Slice::Installations, rows, work)? {
                Some(Ok(true)) => in_place.push(shard),
                Some(Ok(false)) | None => {}
                Some(Err(why)) => broken.push((shard, why)),
            }
        }
        self.quarantine_all(broken);
        let installed: Vec<_> = in_place.into_iter().map(|shard| self.finish_install(shard)).collect();
        for installing in &installed {
            let head = installing.head.clone();
            let shard = head.shard;
            self.with_group(shard, |group| group.step_installed(head));
            self.touch(shard);
        }
        Ok(installed)
    }

    /// Completes the installations whose snapshots raft accepted in this turn: releases the reservations, since the
    /// replicas now hold the keys, and acknowledges the snapshots.
    ///
    /// A replica that was quarantined in that step has the new rows but its old metadata. Its record in
    /// `Table::Install` is kept, so that the installation resumes when the replica is reopened.
    pub(in crate::store) fn acknowledge_installed(&mut self, installed: Vec<Installing>, batch: &mut Batch) {
        for Installing { head, id, stage, .. } in installed {
            if let Some(quarantined) = self.replicas.quarantined_mut(head.shard) {
                quarantined.stage = Some(stage);
                continue;
            }
            log::info!(shard = %head.shard, from = %head.from.store, "a snapshot is installed");
            self.keys.end_reservation(head.shard);
            let machine = self.replicas.group(head.shard).and_then(Group::machine);
            machine.into_iter().for_each(|machine| self.features.histories.restart(head.shard, machine.revision()));
            batch.delete(Table::Install, group_key(head.shard));
            self.out.send_after_commit.push(ack(&head, id, SnapshotState::Done));
        }
    }
}
