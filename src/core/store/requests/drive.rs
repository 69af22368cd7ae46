//! The store's methods that drive three of its components: key locks, consistent snapshots and exports. The store
//! restarts the requests that these components no longer block, calls the raft groups on their behalf, and quarantines
//! the replicas in which they find corruption.

use std::{collections::BTreeMap, time::Duration};

use super::{consistent_snapshots::SnapshotPurpose, waiting::PendingDataRequest};
use crate::{
    engine::{EngineError, ReadBlockingMode, View},
    probe::probe,
    store::{Send, Store, Ticket, io::PageResponse, lifecycle::replica::Replica, readers::job::ReadOutput},
    wire::{ConsistentSnapshotId, ConsistentSnapshotReply, ConsistentSnapshotStep, Op, TxnOp},
};

impl Store {
    /// Restarts a request that waited for a lock or a write pause. Uses the current epoch, since the shard may have
    /// split meanwhile.
    fn restart_request(&mut self, request: PendingDataRequest) {
        self.cx.pending_requests.stop_counting_as_waiting(&request);
        let epoch_version = self.replicas.descriptor(request.shard).map_or(0, |here| here.epoch.version);
        self.begin_or_refuse_request(request, epoch_version);
    }

    /// Reports locks that have been held for too long, and restarts the requests that waited for released keys.
    pub(in crate::store) fn process_pending_lock_work(&mut self, view: &View) -> Result<(), EngineError> {
        let mut failed = Vec::new();
        // Blocking is acceptable: these rows were written or read a moment ago, so they are likely cached.
        let reports = ReadBlockingMode::Blocking.run_in_this_mode(|| {
            self.jobs.lock_scheduler.take_overdue_lock_reports(&mut self.replicas, view, self.cx.now, &mut failed)
        })?;
        self.quarantine_all(failed);
        self.cx.pending_output.send_before_commit.extend(reports);
        while let Some((shard, key, reads)) =
            self.jobs.lock_scheduler.next_ready_queue(&mut self.replicas, &mut self.cx)
        {
            for read in reads {
                self.restart_request(read);
            }
            while let Some(write) = self.replicas[shard].next_queued_write(&key) {
                let is_lock = matches!(&write.op, Op::Txn(op) if matches!(**op, TxnOp::Lock(_)));
                let ticket = write.ticket;
                let before = self.cx.pending_requests.count_of(shard);
                self.restart_request(write);
                // If the lock request was proposed to raft, pause the key's wait queue until it has a result, since it
                // will lock the key. A request that was refused or queued for another key does not increase the shard's
                // count of pending requests.
                if is_lock && self.cx.pending_requests.count_of(shard) > before {
                    self.replicas[shard].block_queue_on(&key, ticket);
                }
            }
        }
        Ok(())
    }

    /// Returns whether the responses produced in the current ready cycle are still below the limit on their total size,
    /// so that another read may be served.
    #[inline]
    pub(in crate::store) fn has_memory_for_response(&self) -> bool {
        self.ready_cycle_state.response_bytes < self.cx.config.response_bytes_max
    }

    #[inline]
    pub(in crate::store) fn may_read_pinned_page(&self) -> bool {
        self.has_memory_for_response() && self.jobs.background_reads.has_room_for_page()
    }

    pub(in crate::store) fn send_page(&mut self, page: PageResponse) {
        if let Some((shard, reason)) = page.corruption {
            self.quarantine(shard, reason);
        }
        self.ready_cycle_state.response_bytes += page.row_bytes;
        self.cx.pending_output.send_before_commit.push(page.reply);
    }

    pub(in crate::store) fn step_consistent_snapshot(
        &mut self,
        ticket: Ticket,
        id: ConsistentSnapshotId,
        step: ConsistentSnapshotStep,
    ) {
        self.jobs.consistent_snapshots.keep_alive(id, self.cx.now);
        let reply = match step {
            ConsistentSnapshotStep::PauseWrites(length, true) => {
                self.pause_for_snapshot(ticket, id, length, SnapshotPurpose::RequestedByAdmin)
            }
            ConsistentSnapshotStep::PauseWrites(length, false) => {
                self.pause_for_snapshot(ticket, id, length, SnapshotPurpose::RequestedByUser)
            }
            ConsistentSnapshotStep::PauseForSharedSnapshot(length) => {
                self.pause_for_snapshot(ticket, id, length, SnapshotPurpose::SharedByScans)
            }
            ConsistentSnapshotStep::AnnounceSharedSnapshot => {
                Some(self.jobs.consistent_snapshots.reserve_next_write_pause(&mut self.cx))
            }
            ConsistentSnapshotStep::CopySharedSnapshot { shared, is_admin } => {
                let purpose =
                    if is_admin { SnapshotPurpose::RequestedByAdmin } else { SnapshotPurpose::RequestedByUser };
                Some(self.jobs.consistent_snapshots.copy_shared_snapshot(shared, id, purpose, &self.cx))
            }
            ConsistentSnapshotStep::ResumeWrites => self.resume_writes_after_snapshot(ticket, id),
            ConsistentSnapshotStep::ListShardViews => Some(self.jobs.consistent_snapshots.served_ranges_reply(id)),
            ConsistentSnapshotStep::Release => {
                self.end_write_pause(id);
                self.jobs.consistent_snapshots.release(id, &mut self.cx.pending_output);
                Some(ConsistentSnapshotReply::NotFound)
            }
            ConsistentSnapshotStep::ListShardRevisions => {
                self.jobs.history_budget.retain_backup_history(&mut self.replicas, self.cx.now);
                Some(self.jobs.consistent_snapshots.shard_revisions_reply(id, &self.cx))
            }
            ConsistentSnapshotStep::ListChangedKeys { range, after } => {
                Some(self.jobs.consistent_snapshots.changed_keys(id, &range, after, &self.replicas))
            }
            ConsistentSnapshotStep::ReadPage { .. }
            | ConsistentSnapshotStep::ReadReversePage { .. }
            | ConsistentSnapshotStep::ReadKeysPage { .. }
            | ConsistentSnapshotStep::ReadCommittedWrites(_)
            | ConsistentSnapshotStep::ListLockedKeys(_)
            | ConsistentSnapshotStep::ReadRows { .. } => {
                self.jobs.consistent_snapshots.queue_page_request(ticket, id, step, self.cx.config.pending_requests_max)
            }
        };
        if let Some(reply) = reply {
            self.cx.pending_output.send_before_commit.push(Send::ConsistentSnapshotResponse { ticket, reply });
        }
    }

    /// Pauses writes for a consistent snapshot, or returns the rejection.
    fn pause_for_snapshot(
        &mut self,
        ticket: Ticket,
        id: ConsistentSnapshotId,
        length: Duration,
        purpose: SnapshotPurpose,
    ) -> Option<ConsistentSnapshotReply> {
        let refusal = self.jobs.consistent_snapshots.admit(id, purpose, &self.cx);
        if refusal.is_none() {
            // Propose the removal of expired keys now, because nothing can be proposed once the consistent snapshot has
            // paused writes.
            self.expire_keys_before_consistent_snapshot();
            self.jobs.consistent_snapshots.begin_write_pause(ticket, id, purpose, length, self.cx.now);
        }
        refusal
    }

    pub(in crate::store) fn end_write_pause(&mut self, id: ConsistentSnapshotId) {
        let orders = self.jobs.consistent_snapshots.take_deferred_operator_commands(id);
        for write in self.jobs.consistent_snapshots.end_write_pause(id, self.cx.now, &mut self.cx.pending_output) {
            self.restart_request(write);
        }
        // Restart the paused writes first, and only then run the operator commands that Prophet sent while writes were
        // paused. A command may start a leadership transfer, during which the leader would reject those writes.
        for order in orders.into_values() {
            self.execute_operator_command(order);
        }
    }

    /// Handles the `ResumeWrites` step of a consistent snapshot, and ends its write pause. For each shard whose raft
    /// log has not changed during the pause, asks a quorum to confirm that this store is still the leader.
    fn resume_writes_after_snapshot(
        &mut self,
        ticket: Ticket,
        id: ConsistentSnapshotId,
    ) -> Option<ConsistentSnapshotReply> {
        let Some(candidates) = self.jobs.consistent_snapshots.take_candidate_shard_views(id) else {
            return Some(ConsistentSnapshotReply::NotFound);
        };
        let mut confirming = BTreeMap::new();
        for candidate in candidates {
            let shard = candidate.shard();
            let token = self.cx.proposal_tokens.issue();
            let is_same = candidate.is_log_unchanged(&self.replicas);
            probe!(ConsistentSnapshots, !is_same, "the log of a shard changes during the pause of a cut");
            if !is_same {
                continue;
            }
            let accepted = self.with_group(shard, |group| {
                group.allow_leadership_checks();
                group.queue_linearizable_read(token, false)
            });
            self.cx.dirty_shards.insert(shard);
            if accepted == Some(Ok(())) {
                confirming.insert(token, candidate);
            }
        }
        // Resume the paused writes only now, after checking that no shard's raft log has grown since the snapshot's
        // view was pinned. The resumed writes append to those logs, and would make that check fail.
        self.end_write_pause(id);
        self.jobs.consistent_snapshots.await_leadership_confirmations(ticket, id, confirming)
    }

    /// Does the pending work for consistent snapshots: pins `view` for the snapshot that has paused this store's
    /// writes, if it is time to do so, and reads the requested pages of rows. `view` must contain everything that the
    /// raft groups have applied.
    pub(in crate::store) fn advance_consistent_snapshots(&mut self, view: &View) -> Result<(), EngineError> {
        if self.jobs.consistent_snapshots.should_pin_read_view_now(&self.replicas) {
            // A shard normally joins a consistent snapshot only if it has removed its expired keys. Skip that check on
            // a full disk, where they cannot be removed and a backup must still be possible.
            let has_no_space = self.has_no_space_for_entries();
            let ttls = &self.jobs.ttl_scheduler;
            let now = self.cx.now;
            let time_of = |replica: &Replica, arrived| {
                let can_join = has_no_space || !ttls.may_show_expired_keys(replica, arrived);
                can_join.then(|| replica.ttl.time_at(now))
            };
            self.jobs.consistent_snapshots.pin_read_view(view, time_of, ttls, &self.replicas, &mut self.cx);
        }
        while self.may_read_pinned_page()
            && let Some((request, pinned)) = self.jobs.consistent_snapshots.next_page_request()
        {
            if let Some(page) =
                self.jobs.consistent_snapshots.begin_page_read(request, pinned, &mut self.cx.pending_output)
            {
                self.read_and_send_page(page.shard(), || ReadOutput::ConsistentSnapshotPage(page.read()))?;
            }
        }
        Ok(())
    }
}
