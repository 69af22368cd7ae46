//! The main loop interface of a store: `step`, `ready` and `advance`. Each ready cycle fills one write batch for all
//! shards that have work.

use std::collections::VecDeque;

use protobuf::Message as _;
use raft::eraftpb::{Message, MessageType};

use super::{
    Input, Send, Store, StoreReady, copying::BatchSyncMode, corruption, disk_space, lifecycle::replica::StateKind,
    panic_guard::catch_replica_fault, readers::job::ReadOutput, requests::polls::WatchHistorySources,
};
use crate::{
    engine::{Batch, EngineError, ReadBlockingMode, View},
    invariant::invariant,
    probe::probe,
    raft::{Group, GroupReady, OutgoingRaftMessage},
    shard::{ApplySideEffect, KvMachine, Reply, ShardView},
    threshold::{Threshold, threshold},
    types::{Instant, ShardId, TraceEvent},
    wire::RaftMessage,
};

/// The maximum bytes of old log entries that one ready cycle reads for lagging followers, across all shards.
const CYCLE_LOG_BYTES_MAX: Threshold<u64> = threshold!("turn-log-bytes", 2 << 20);
/// The maximum bytes of existing rows that one ready cycle reads to apply entries, across all shards. This also bounds
/// the batch, which may receive a copy of each row.
const CYCLE_ROW_READ_BYTES_MAX: Threshold<u64> = threshold!("turn-row-bytes", 2 << 20);
/// A second limit on the bytes of existing rows that one ready cycle reads, as a multiple of `raft.batch-bytes-max`.
/// The lower of this and [`CYCLE_ROW_READ_BYTES_MAX`] applies, so lowering that setting keeps ready cycles short.
const READ_TO_BATCH_BYTES_RATIO: u64 = 64;

/// State that is carried between the phases of a ready cycle, and from one ready cycle to the next.
#[derive(Default)]
pub(super) struct ReadyCycleState {
    /// Shards whose raft group wrote to the current batch. Empty between `advance` and the next `ready`.
    shards_in_current_batch: Vec<ShardId>,
    /// Shards whose raft group wrote to the last committed batch.
    shards_in_last_batch: Vec<ShardId>,
    /// Entries that local leaders have appended but that are not durable yet. Each item holds the batch number, the
    /// shard, and the term and index of the last entry.
    unsynced_leader_appends: VecDeque<(u64, ShardId, (u64, u64))>,
    /// The remaining bytes of existing rows that this ready cycle may read to apply entries.
    apply_read_bytes_left: u64,
    /// The shard that exhausted the row read budget in the last ready cycle. The next ready cycle starts with the
    /// shards after it, so that no shard starves.
    budget_exhausted_by: Option<ShardId>,
    /// Bytes of read results produced in this ready cycle, counted against [`super::StoreConfig::response_bytes_max`].
    pub response_bytes: u64,
}

impl Store {
    /// Handles one input. Never blocks and never reads the disk.
    pub fn step(&mut self, now: Instant, input: Input) {
        self.cx.now = now;
        match input {
            Input::Tick => self.tick(now),
            Input::Raft(message) => self.step_raft(message),
            Input::RaftBatch(messages) => messages.into_iter().for_each(|message| self.step_raft(message)),
            Input::SnapshotChunk(chunk) => self.step_chunk(*chunk),
            Input::SnapshotChunkAck(ack) => self.on_chunk_ack(ack),
            Input::Request { ticket, request, .. } => self.handle_request(ticket, request),
            Input::RetryOffloadedScan(ticket, request) => self.rescan(ticket, *request),
            Input::StoreHeartbeatResponse(orders) => {
                self.record_store_names(&orders.stores);
                self.record_cluster_version(orders.version);
                self.apply_settings(*orders.settings);
                orders.shards_to_create.into_iter().for_each(|shard| self.create_first_replica(shard));
                self.jobs.quorum_loss_recoveries.set_shards_without_quorum(orders.lost_quorum_shards);
                orders.recoveries_to_run.into_iter().for_each(|recovery| self.start_shard_recovery(recovery));
            }
            Input::OperatorCommands(orders) => self.execute_operator_commands(orders),
            Input::SplitIdsResponse { shard, ids } => {
                self.jobs.splits.on_split_ids_allocated(shard, ids, &self.replicas, &mut self.cx)
            }
            Input::RemovedByPeer(removal) => self.on_peer_removal_notice(removal),
            Input::RemovedByProphet(removal) => self.on_replica_removal_notice(removal, None),
            Input::OrphanedKeysServedElsewhere(served) => {
                self.cx.key_space.orphaned_keys_served_elsewhere.extend(served)
            }
            Input::StoreAlive { store, without, wall_clock } => self.on_alive_message(store, without, wall_clock),
            Input::PeerDiskFullness(store, fullness) => {
                self.peers.stores_low_on_disk.record(store, fullness, self.peers.liveness.ticks_since_start)
            }
            Input::LeadershipConfirmations { store, confirmations } => {
                self.queue_leadership_confirmations(store, confirmations)
            }
            Input::ReadJobFinished(result) => self.on_read_result(*result),
            Input::ConsistentSnapshot(ticket, snapshot_id, step) => {
                self.step_consistent_snapshot(ticket, snapshot_id, *step)
            }
            Input::WritePauseTimerFired { snapshot, has_expired } => {
                let must_end = self.jobs.consistent_snapshots.on_pause_timer(snapshot, has_expired);
                if must_end {
                    self.end_write_pause(snapshot);
                }
            }
            Input::Poll(ticket, poll) => {
                let sources = WatchHistorySources::new(&self.replicas, self.cx.proposal_tokens.last_issued_token());
                self.jobs.watch_polls.poll(ticket, *poll, &sources, &mut self.cx);
            }
            Input::SplitAndMergeCommands(orders) => {
                orders.into_iter().for_each(|order| self.start_split_or_merge(order))
            }
            Input::AbsorbResponse { shard, response } => {
                self.on_absorb_response(shard, response.map(|response| *response))
            }
            Input::HealthReport(ticket) => self.send_health_report(ticket),
            Input::CorruptValues(values) => self.set_corrupt_values(values),
            Input::StatsMismatch(shard) => {
                self.quarantine(shard, "stored rows do not match the replica's checksum".into())
            }
            Input::DiskReportRequest(ticket, wants_hashes) => self.report_disk_state_or_hashes(ticket, wants_hashes),
            Input::ReportAllShards => self.report_all_shards(),
            Input::StoreUnreachable(store) => self.on_store_unreachable(store),
            Input::StoreExited(store) => self.on_store_exited(store),
            Input::DiskSpace { capacity, available } => self.set_disk_space(capacity, available),
            Input::TransferLeaderships => {
                // Write each shard's TTL clock to its log before this node shuts down. All other replicas may stop as
                // well, and the time since the last logged timestamp would be lost.
                for replica in self.replicas.iter_mut() {
                    replica.ttl.request_clock_time_proposal();
                }
                self.tick_ttls();
                self.with_each_active_group(|group| {
                    group.transfer_to_best_voter();
                    true
                });
            }
            Input::RetryLeaderTransfers => {
                self.with_each_active_group(|group| group.transfer_leadership_for_shutdown());
            }
        }
    }

    /// Passes a raft message to its replica. A message for a replica id that is not on this store may instead create
    /// that replica, or remove an outdated one.
    fn step_raft(&mut self, message: RaftMessage) {
        let Ok(inner) = Message::parse_from_carllerche_bytes(&message.message) else { return };
        let is_append = inner.get_msg_type() == MessageType::MsgAppend;
        if is_append && self.must_throttle_append(|| disk_space::appends_commands(&inner)) {
            return self.throttle_append(message);
        }
        self.step_decoded_message(message, inner);
    }

    /// Passes an append to its replica after it was throttled to wait for a flush. Unlike [`Self::step_raft`], this
    /// does not throttle it again.
    pub(super) fn step_throttled_append(&mut self, message: RaftMessage) {
        let inner = Message::parse_from_carllerche_bytes(&message.message)
            .expect("message was decoded before it was throttled");
        self.step_decoded_message(message, inner);
    }

    #[inline]
    fn step_decoded_message(&mut self, message: RaftMessage, mut inner: Message) {
        let shard = message.shard;
        // Ignore a `MsgSnapshot` that arrives as an ordinary raft message. A valid one travels in the header of each
        // snapshot chunk, and is passed to the group only once all rows are installed.
        let is_snapshot = inner.get_msg_type() == MessageType::MsgSnapshot;
        if !self.admit_message(&message) || self.replicas.is_in_state(shard, StateKind::Installing) || is_snapshot {
            return;
        }
        // Dropping entries on a full disk is safe, because the leader resends them.
        if self.must_drop_append(&inner) {
            probe!(Commits, "a follower on a full disk drops entries");
            self.record_dropped_raft_entry(shard);
            return;
        }
        if inner.get_msg_type() == MessageType::MsgRequestVote && self.replicas[shard].ttl.has_ttl_clock() {
            // Send this store's wall clock to the candidate. If it wins, it may need the wall clocks of its voters to
            // set the shard's TTL clock before it can serve requests.
            self.send_wall_clock(message.from.store);
        }
        let replica = &mut self.replicas[shard];
        replica.record_sender_epoch_version(&message);
        replica.piggyback_shard_time(&mut inner, &mut self.cx);
        let now = self.cx.now;
        let mut divergence = None;
        let has_work = self.with_group(shard, |group| {
            invariant!(group.replica() == message.to.replica, "{shard}: message is addressed to another replica");
            group.record_append_arrival(&inner, now);
            group.step_decoded(&message, inner);
            divergence = group.log_divergence();
            group.has_work()
        });
        self.disk_state.log_divergence = self.disk_state.log_divergence.or(divergence);
        // A shard with TTLs needs a ready cycle even without raft work, to check for expired keys.
        if has_work == Some(true) || self.replicas[shard].ttl.has_ttl_clock() {
            self.cx.dirty_shards.insert(shard);
        }
    }

    /// Returns whether a call to [`Self::ready`] would have any work to do. That ready cycle must make progress on each
    /// kind of work listed here, or the driver will busy-loop.
    pub fn has_work(&self) -> bool {
        let are_writes_paused = self.jobs.consistent_snapshots.is_paused();
        !self.cx.dirty_shards.is_empty()
            || !self.peers.read_confirmations.is_empty()
            || !self.replica_lifecycle.pending_creations.is_empty()
            || !self.replicas.in_state(StateKind::Creating).is_empty()
            || self.replicas.removed().next().is_some()
            || !self.cx.key_space.orphaned_keys_served_elsewhere.is_empty()
            || self.jobs.quorum_loss_recoveries.has_orphaned_range_recoveries()
            || !self.jobs.copy_pacer.is_paused() && self.has_rows_to_copy()
            || self.jobs.outgoing_snapshots.has_work(&self.cx.config, &self.jobs.background_reads)
            || !are_writes_paused && self.jobs.splits.has_work(&self.jobs.background_reads)
            || self.jobs.merges.has_work(&self.replicas, &self.jobs.background_reads, are_writes_paused)
            || self.jobs.replicas_awaiting_merge.has_work(&self.range_takeover_checker())
            || self.jobs.ttl_scheduler.has_work(&self.replicas, &self.jobs.background_reads)
            || self.jobs.watch_polls.has_work()
            || !are_writes_paused && self.jobs.lock_scheduler.has_work()
            || self.jobs.consistent_snapshots.has_work(&self.replicas, &self.jobs.background_reads)
            || self.jobs.exports.has_work(&self.jobs.background_reads)
            || self.jobs.voter_removal_scans.has_work(&self.jobs.background_reads)
            || self.jobs.background_reads.has_work()
            || !self.cx.pending_output.is_empty()
    }

    /// Returns whether any leader that took part in the last ready cycle has entries that a quorum has not acknowledged
    /// yet.
    pub fn has_entries_awaiting_quorum(&self) -> bool {
        self.ready_cycle_state
            .shards_in_last_batch
            .iter()
            .filter_map(|shard| self.replicas.group(*shard))
            .any(|group| group.has_entries_awaiting_quorum())
    }

    /// Runs one ready cycle: fills `batch` and returns the messages to send. The caller must commit the batch and call
    /// [`Self::advance`] before the next input.
    pub fn ready(&mut self, batch: &mut Batch) -> Result<StoreReady, EngineError> {
        assert!(self.ready_cycle_state.shards_in_current_batch.is_empty(), "ready before advance");
        self.take_reader_error()?;
        let blocking_mode = if self.jobs.background_reads.uses_reader_threads() {
            ReadBlockingMode::Unspecified
        } else {
            ReadBlockingMode::Blocking
        };
        blocking_mode.run_in_this_mode(|| self.run_ready_cycle_phases(batch))?;
        self.dispatch_read_jobs();
        Ok(std::mem::take(&mut self.cx.pending_output))
    }

    fn run_ready_cycle_phases(&mut self, batch: &mut Batch) -> Result<(), EngineError> {
        self.ready_cycle_state.response_bytes = 0;

        // 1. Open the replicas that the previous write batch created, and then create new ones in this batch. The order
        //    matters, because a replica is opened from the engine's read view, which contains only committed batches.
        self.open_created_replicas(batch.view())?;
        let view = batch.view().clone();
        self.write_pending_replicas(batch)?;

        // 2. Run the jobs that propose commands, and those that compare the read view with the in-memory state
        //    machines. Both must precede phase 4, which appends the proposals, and which applies entries and so moves
        //    the state machines ahead of the view. Consistent snapshots run first, because a shard with a pending
        //    proposal cannot be included in one.
        self.advance_consistent_snapshots(&view)?;
        if !self.jobs.consistent_snapshots.is_paused() {
            self.process_pending_lock_work(&view)?;
            self.work_on_splits(&view)?;
        }
        self.work_on_merges(&view)?;
        for order in self.jobs.voter_removal_scans.continue_scans(
            &view,
            &mut self.jobs.background_reads,
            &self.replicas,
            &self.cx,
        )? {
            self.execute_operator_command(order);
        }
        self.advance_key_expiry(&view)?;
        // Confirm reads only after the removal of expired keys has been proposed above. Otherwise a read could get a
        // read index that precedes the removal's log entry, and return an expired key.
        self.process_leadership_confirmations();

        // 3. Prepare the rows that raft groups are waiting for: store and install incoming snapshots, and free the key
        //    ranges that merges will take over. Once a snapshot is installed or a range is freed, the affected raft
        //    group must run in the same write batch.
        self.run_pausable_background_work(batch, Store::stage_incoming_snapshots)?;
        let mut installed = Vec::new();
        self.run_pausable_background_work(batch, |store, batch| {
            installed = store.advance_installations(batch)?;
            Ok(BatchSyncMode::Deferred)
        })?;
        self.remove_merge_source_replicas(batch)?;

        // 4. Run the raft groups, which append and apply entries and respond to requests.
        let read_bytes_max = CYCLE_LOG_BYTES_MAX.get() / self.cx.dirty_shards.len().max(1) as u64;
        self.ready_cycle_state.apply_read_bytes_left = CYCLE_ROW_READ_BYTES_MAX
            .get()
            .min(READ_TO_BATCH_BYTES_RATIO * self.cx.config.group.proposal_batch_bytes_max.max(1));
        if let Some(last) = self.ready_cycle_state.budget_exhausted_by.take() {
            for shard in self.cx.dirty_shards.split_off(&ShardId(last.0 + 1)) {
                self.run_shard_ready_cycle(shard, read_bytes_max, batch)?;
            }
        }
        while let Some(shard) = self.cx.dirty_shards.pop_first() {
            self.run_shard_ready_cycle(shard, read_bytes_max, batch)?;
        }

        // 5. Send raft snapshots and exports. This must follow phase 4, because that phase starts new snapshots and
        //    serves client reads. Those reads have priority over exports for the response memory.
        let failed = self.jobs.outgoing_snapshots.read_and_send_chunks(
            &self.cx.config,
            &mut self.jobs.background_reads,
            &mut self.cx.pending_output,
        )?;
        self.quarantine_all(failed);
        while self.may_read_pinned_page()
            && let Some((export, pinned)) = self.jobs.exports.next_export_awaiting_page()
        {
            let page = self.jobs.exports.begin_page_read(export, pinned, &self.replicas, &self.cx);
            self.read_and_send_page(page.shard(), || ReadOutput::ExportPage(page.read()))?;
        }
        // Acknowledge the installed snapshots, which releases the key ranges that were reserved for them. This must not
        // happen earlier: only now has raft accepted each snapshot, so that the replica itself owns the keys.
        self.acknowledge_installed_snapshots(installed, batch);

        // 6. Remove replicas and rows. This must happen after the raft groups have run, or they would write rows for a
        //    replica that was just erased. Recoveries from quorum loss run first, so that they take over the surviving
        //    rows before those can become garbage. A recovery may block on disk reads: it needs them only to count the
        //    rows of a shard that it splits, and a shard without a quorum serves nothing anyway.
        ReadBlockingMode::Blocking.run_in_this_mode(|| self.advance_quorum_loss_recoveries(batch))?;
        self.destroy_removed_replicas(batch)?;
        self.drop_orphaned_ranges_served_elsewhere(batch);
        self.run_pausable_background_work(batch, |store, batch| {
            store.sweep_garbage(batch).map(|()| BatchSyncMode::Deferred)
        })?;

        // 7. Report the results of the earlier phases. Read confirmations are sent after the appends, so that a
        //    follower already has the entries up to its read index.
        let sources = WatchHistorySources::new(&self.replicas, self.cx.proposal_tokens.last_issued_token());
        self.jobs.watch_polls.respond_to_changed_polls(&sources, &mut self.cx.pending_output);
        self.send_leadership_confirmations();
        self.status_reporting_state.replica_status.send_status_changes(&self.replicas, &mut self.cx.pending_output);
        Ok(())
    }

    /// Runs one ready cycle for the raft group of `shard`. If that hits a corrupt page on disk, the returned error
    /// names the shard. This applies to the whole cycle, because serving a read can hit a corrupt page just as applying
    /// an entry can.
    fn run_shard_ready_cycle(
        &mut self,
        shard: ShardId,
        read_bytes_max: u64,
        batch: &mut Batch,
    ) -> Result<(), EngineError> {
        self.process_raft_group(shard, read_bytes_max, batch)
            .map_err(|error| corruption::attribute_to_shard(error, shard))
    }

    fn process_raft_group(
        &mut self,
        shard: ShardId,
        read_bytes_max: u64,
        batch: &mut Batch,
    ) -> Result<(), EngineError> {
        let Some(replica) = self.replicas.get_mut(shard) else { return Ok(()) };
        let Some(group) = replica.active_mut() else { return Ok(()) };
        group.start_leadership_check(|store, request| {
            self.peers.read_confirmations.outgoing.entry(store).or_default().push(request)
        });
        if let Some(reads) = group.take_ready_reads_if_idle() {
            if let Some(reason) = self.serve_reads(shard, reads, batch.view(), true)? {
                self.quarantine(shard, reason);
            }
            return Ok(());
        }
        group.limit_log_reads(read_bytes_max);
        group.limit_row_reads(self.ready_cycle_state.apply_read_bytes_left);
        group.set_observed_by_simulator(self.cx.traces_requests);
        if self.jobs.background_reads.uses_reader_threads() {
            group.enable_deferral_on_cache_miss();
        }
        // Open an undo scope in the batch, so that the group's writes can be discarded if it fails.
        batch.begin_undo_scope();
        let ready = catch_replica_fault(|| group.has_work().then(|| group.ready(batch)).transpose())?;
        batch.end_undo_scope(ready.is_ok());
        match ready {
            Ok(None) => {}
            Ok(Some(ready)) => {
                if group.row_read_bytes_left() == 0 && self.ready_cycle_state.apply_read_bytes_left > 0 {
                    self.ready_cycle_state.budget_exhausted_by = Some(shard);
                }
                self.ready_cycle_state.apply_read_bytes_left = group.row_read_bytes_left();
                if group.take_has_route_changed() {
                    self.status_reporting_state.replica_status.mark_dirty(shard);
                }
                self.ready_cycle_state.shards_in_current_batch.push(shard);
                let awaits_merge_keys = group.shard_to_take_over().is_some();
                let miss = group.take_cache_miss();
                let log_miss = group.take_log_cache_miss();
                if group.blocking_corrupt_key().is_some() {
                    self.disk_state.corruption.stalled_shards.insert(shard);
                }
                if group.machine().is_some_and(KvMachine::has_pending_merge_or_deletion) {
                    self.jobs.shards_merging_or_deleting_ranges.insert(shard);
                }
                if let Some(appended) = replica.move_changes_to_histories() {
                    self.jobs.copy_pacer.record_client_activity(self.cx.now);
                    self.jobs.history_budget.charge_appended_changes(
                        shard,
                        appended,
                        &mut self.replicas,
                        &self.cx.config,
                    );
                }
                if awaits_merge_keys {
                    self.jobs.replicas_awaiting_merge.record_awaiting_free_range(shard);
                }
                if let Some(miss) = miss {
                    self.prefetch_for_committed_entries(shard, miss, batch.view());
                }
                if let Some(miss) = log_miss {
                    self.prefetch_log(shard, miss, read_bytes_max, batch.view());
                }
                self.jobs.watch_polls.mark_dirty(shard);
                self.handle_group_ready(shard, ready, batch)?;
            }
            Err(fault) => self.quarantine(shard, fault.0),
        }
        Ok(())
    }

    /// Processes the output of the raft group of `shard`: messages, confirmed reads, proposal outcomes and events.
    fn handle_group_ready(
        &mut self,
        shard: ShardId,
        ready: GroupReady<Reply, ApplySideEffect>,
        batch: &mut Batch,
    ) -> Result<(), EngineError> {
        let mut snapshots = Vec::new();
        for outgoing in ready.send_before_commit {
            match outgoing.is_snapshot {
                true => snapshots.push(outgoing),
                false => self.cx.pending_output.send_before_commit.push(to_raft_send(outgoing)),
            }
        }
        self.cx.pending_output.send_after_commit.extend(ready.send_after_commit.into_iter().map(to_raft_send));
        let replica = &mut self.replicas[shard];
        if let Some(entry) = ready.last_timestamped_entry {
            self.jobs.ttl_scheduler.set_clock(replica, entry, self.cx.now);
        }
        self.jobs.ttl_scheduler.advance_clock_past_downtime(replica, &self.cx);
        let corruption = self.serve_reads(shard, ready.ready_reads, batch.view(), false)?;
        for token in ready.refused_reads {
            let response = self.refuse_read(token);
            self.cx.pending_output.send_before_commit.extend(response);
        }
        // The applied entries are already durable on a quorum, so their responses may be sent before this node commits
        // its write batch. If an entry changed the shard itself, as a split does, respond only after the commit,
        // because the next request may depend on the new replicas.
        for (token, outcome) in ready.outcomes {
            let response = self.handle_proposal_outcome(token, outcome);
            match ready.events.is_empty() {
                true => self.cx.pending_output.send_before_commit.extend(response),
                false => self.cx.pending_output.send_after_commit.extend(response),
            }
        }
        self.cx.pending_output.trace_events.extend(ready.trace_events);
        let replica = &mut self.replicas[shard];
        self.jobs.ttl_scheduler.begin_scan(replica, &self.cx);
        replica.prune_stale_lock_queues(&mut self.cx);
        ready.events.into_iter().try_for_each(|event| self.handle_apply_side_effect(shard, event, batch))?;
        // Start sending raft snapshots and handle corruption last, because both may quarantine the replica. What the
        // raft group has written in this ready cycle is already in the batch, and stays valid.
        for snapshot in snapshots {
            if let Err(to) = self.jobs.outgoing_snapshots.begin_sending(snapshot, batch.view(), &mut self.cx) {
                self.finish_outgoing_snapshot(to, false);
            }
        }
        corruption.into_iter().for_each(|reason| self.quarantine(shard, reason));
        Ok(())
    }

    /// Serves reads whose read index is confirmed. Returns the error message if a row is corrupt.
    ///
    /// `is_view_current` means that the replica has applied nothing in this ready cycle's write batch. Its in-memory
    /// metadata then matches `view`, and need not be decoded from it.
    fn serve_reads(
        &mut self,
        shard: ShardId,
        reads: Vec<u64>,
        view: &View,
        is_view_current: bool,
    ) -> Result<Option<String>, EngineError> {
        let rows = ShardView::new(view, shard);
        let mut corruption = None;
        for token in reads {
            match self.serve_read(token, &rows, is_view_current) {
                Ok(response) => self.cx.pending_output.send_before_commit.extend(response),
                Err(EngineError::CorruptRow(reason)) => corruption = Some(reason),
                Err(error) => return Err(error),
            }
        }
        Ok(corruption)
    }

    /// Handles an applied command that affects the store itself, such as a split, a merge or a membership change. The
    /// resulting writes go into the same batch.
    fn handle_apply_side_effect(
        &mut self,
        id: ShardId,
        event: ApplySideEffect,
        batch: &mut Batch,
    ) -> Result<(), EngineError> {
        match event {
            ApplySideEffect::DescriptorChanged { shard, removed } => {
                self.cx.key_space.set_owner(id, &shard.range);
                let group = self.replicas.group(id).expect("replica exists after applying an entry");
                let is_newest = group.machine().is_some_and(|machine| machine.shard().epoch == shard.epoch);
                let replica = group.replica();
                let voters = is_newest.then(|| group.voters());
                self.cx.pending_output.trace_events.push(TraceEvent::DescriptorChanged { replica, shard, voters });
                removed.into_iter().for_each(|peer| self.on_removal_applied(id, peer));
                Ok(())
            }
            ApplySideEffect::Split { left, right } => self.on_split_applied(left, *right, batch),
            ApplySideEffect::Frozen(shard) => {
                let replica = self.replicas.group(id).expect("replica exists after applying an entry").replica();
                self.cx.pending_output.trace_events.push(TraceEvent::ShardFrozen { replica, shard });
                Ok(())
            }
            ApplySideEffect::AbsorbedRightNeighbour { left, right, revision } => {
                self.on_merge_applied(left, right, revision);
                Ok(())
            }
        }
    }

    /// Notifies the store that the batch of the last [`Self::ready`] is committed. Returns the messages that were
    /// waiting for that commit.
    pub fn advance(&mut self) -> Vec<Send> {
        let mut sends = Vec::new();
        let written_shards = std::mem::take(&mut self.ready_cycle_state.shards_in_current_batch);
        for &shard in &written_shards {
            let Some((released, has_work)) = self.with_group(shard, |group| (group.advance(), group.has_work())) else {
                continue;
            };
            sends.extend(released.into_iter().map(to_raft_send));
            if has_work {
                self.cx.dirty_shards.insert(shard);
            }
        }
        self.assert_invariants(&written_shards);
        self.continue_tombstone_sweeps();
        self.ready_cycle_state.shards_in_last_batch = written_shards;
        sends
    }

    /// Finishes a ready cycle like [`Self::advance`], when its write batch is not synced to disk yet and the driver
    /// [need not wait for the sync](Batch::must_wait_for_sync). `batch_number` identifies that write batch.
    ///
    /// The batch is visible in views, but is not durable until [`Self::on_batch_synced`]. The caller must hold back the
    /// messages that depend on the commit until then.
    pub fn advance_with_unsynced_batch(&mut self, batch_number: u64) -> Vec<Send> {
        for &shard in &self.ready_cycle_state.shards_in_current_batch {
            let own_entries = self.replicas.group_mut(shard).and_then(Group::on_batch_written_unsynced);
            self.ready_cycle_state.unsynced_leader_appends.extend(own_entries.map(|last| (batch_number, shard, last)));
        }
        self.advance()
    }

    /// Notifies the store that all batches up to and including `batch_number` are durable.
    pub fn on_batch_synced(&mut self, batch_number: u64) {
        while let Some((_, shard, last)) =
            self.ready_cycle_state.unsynced_leader_appends.pop_front_if(|(number, ..)| *number <= batch_number)
        {
            if self.with_group(shard, |group| group.on_batch_synced(last)) == Some(true) {
                self.cx.dirty_shards.insert(shard);
            }
        }
    }
}

fn to_raft_send(outgoing: OutgoingRaftMessage) -> Send {
    Send::Raft { to: outgoing.message.to.store, bulk: outgoing.uses_bulk_channel, message: outgoing.message }
}
