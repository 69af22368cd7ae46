//! The path of a command through a group. [`Group::propose`] queues it. [`Group::ready`] packs the queued commands into
//! log entries, and applies the committed entries. [`Group::advance`] reports that the ready cycle's batch is
//! committed.
//!
//! Entries, votes and applied data all go into that batch, and messages that depend on them wait for its commit.

use super::*;
use crate::probe::probe;

impl<M: Machine> Group<M> {
    /// Queues a command, which the next call of [`Self::ready`] appends to the log. A membership change is appended
    /// immediately. A later call of `ready` reports the outcome under `token`.
    pub fn propose(&mut self, token: RequestToken, command: &M::Command) -> Result<(), RejectionReason> {
        // Wake a quiesced group even if this replica rejects the proposal. The router may have sent it to a follower
        // because the leader is down, and the group must then be awake to elect a new one.
        self.wake_for_request();
        if !self.is_leader() {
            return Err(RejectionReason::NotLeader);
        }
        if self.is_transferring_leadership() {
            probe!(Raft, "a write reaches a leader that hands over");
            return Err(RejectionReason::TransferringLeadership);
        }
        if self.proposals.len() >= self.config.pending_proposals_max {
            return Err(RejectionReason::Overloaded);
        }
        let encoded = encode(command);
        let row_access = M::row_access(command);
        if encoded.len() as u64 > self.config.max_entry_bytes && row_access != CommandRowAccess::ImportsShardRows {
            return Err(RejectionReason::TooLarge);
        }
        match M::membership_change(command) {
            Some(change) => self.propose_membership(token, change, encoded),
            None => {
                self.proposals.awaiting_append.push((token, encoded, row_access));
                Ok(())
            }
        }
    }

    fn propose_membership(
        &mut self,
        token: RequestToken,
        change: MemberChange,
        encoded: Vec<u8>,
    ) -> Result<(), RejectionReason> {
        // Reject the proposal if another membership change is still pending. raft-rs would silently append an empty
        // entry in its place, and the proposal would appear to have succeeded.
        if self.raft.has_pending_conf() {
            probe!(Raft, "a membership change meets another one");
            return Err(RejectionReason::ChangePending);
        }
        let (change_type, replica) = match change {
            MemberChange::AddOrChangeRole(peer) if peer.role == PeerRole::Voter => {
                (ConfChangeType::AddNode, peer.replica)
            }
            MemberChange::AddOrChangeRole(peer) => (ConfChangeType::AddLearnerNode, peer.replica),
            MemberChange::Remove(replica) if replica == self.apply_state.replica => {
                return Err(RejectionReason::LeaderRemovesItself);
            }
            MemberChange::Remove(replica) if !self.may_remove(replica) => return Err(RejectionReason::WouldLoseQuorum),
            MemberChange::Remove(replica) => (ConfChangeType::RemoveNode, replica),
        };
        let change = ConfChange { change_type, node_id: replica.0, ..Default::default() };
        let context = encode(&vec![Bytes::from(encoded)]);
        self.flush_proposals();
        self.raft.propose_conf_change(context, change).map_err(|_| RejectionReason::Overloaded)?;
        self.record_appended_proposals(vec![token]);
        Ok(())
    }

    /// Returns whether [`Self::ready`] has work to do. Always false between `ready` and [`Self::advance`], because a
    /// store may visit a group twice in one ready cycle.
    pub fn has_work(&self) -> bool {
        self.pending_ready.is_none() && self.has_servable_reads_or_work()
    }

    /// Returns whether this replica is the leader and has uncommitted entries.
    pub fn has_entries_awaiting_quorum(&self) -> bool {
        let log = &self.raft.raft_log;
        self.is_leader() && log.committed < log.last_index()
    }

    fn has_servable_reads_or_work(&self) -> bool {
        self.pending_reads.has_ready_reads(self.servable_read_index_max()) || self.has_non_read_work()
    }

    /// Takes the reads that can be served, as a fast path that replaces [`Self::ready`]. Returns `None` if the group
    /// has other work too.
    pub(crate) fn take_ready_reads_if_idle(&mut self) -> Option<Vec<RequestToken>> {
        let has_only_reads = self.pending_ready.is_none() && !self.has_non_read_work();
        has_only_reads.then(|| self.pending_reads.take_ready(self.servable_read_index_max()))
    }

    fn has_non_read_work(&self) -> bool {
        self.raft.has_ready()
            || self.apply_queue.has_work() && !self.witness_skips_apply()
            || self.is_compaction_requested()
            || !self.proposals.awaiting_append.is_empty()
            || self.can_start_read_index()
            || self.raft.store().has_fetch_requests()
            || !self.snapshot_messages_awaiting_data.is_empty()
            || !self.next_ready.outcomes.is_empty()
            || !self.next_ready.refused_reads.is_empty()
            || !self.next_ready.trace_events.is_empty()
    }

    /// Runs one ready cycle: writes the group's changes to `batch`, and returns messages and results. The caller must
    /// commit `batch` and call [`Self::advance`] before the next `step`.
    pub fn ready(&mut self, batch: &mut Batch) -> Result<GroupReady<M::Reply, M::Event>, EngineError> {
        assert!(self.pending_ready.is_none(), "{}: ready before advance", self.shard);
        let batch_must_sync = batch.must_sync();
        // `batch` reads from an engine view that was taken at the last `advance`, so it lacks the entries that this
        // ready cycle applies. Remember the view's applied index, which limits log compaction and cache eviction below.
        let applied_in_view = self.apply_state.applied;
        self.flush_proposals();
        self.advance_read_index_fence();
        self.flush_reads();
        let mut out = std::mem::take(&mut self.next_ready);
        out.trace_events.extend(self.trace_event_for_new_commit());
        self.fetch_entries_for_followers(batch.view())?;
        self.fill_snapshot_messages(batch.view(), &mut out)?;
        let mut ready = self.raft.ready();
        for state in ready.take_read_states() {
            probe!(
                Raft,
                state.index > applied_in_view && !self.is_leader(),
                "a follower's read index is ahead of what it has applied"
            );
            self.pending_reads.confirm(&state.request_ctx, state.index.max(self.read_index_fence.read_index_min));
        }
        probe!(
            Raft,
            !ready.snapshot().is_empty() && self.pending_reads.has_ready_reads(applied_in_view),
            "a confirmed read waits while a snapshot is installed"
        );
        out.ready_reads.extend(self.pending_reads.take_ready(self.servable_read_index_max()));
        // raft-rs lets a leader send messages before the batch commits. But a sole voter becomes leader before its own
        // vote is durable, and after a crash it could lead the same term again. Its first messages must therefore wait.
        let is_vote_durable = ready.hs().is_none_or(|hard| hard.term == self.raft.store().term_and_vote().0);
        let has_unapplied_conf_change = self.has_unapplied_conf_change();
        let leader_messages = if is_vote_durable && !has_unapplied_conf_change {
            &mut out.send_before_commit
        } else {
            &mut out.send_after_commit
        };
        self.append_outgoing_messages(ready.take_messages(), leader_messages);
        self.send_held_read_index_responses(leader_messages);
        self.quiescence.has_unsent_quiesce_heartbeats = false;
        self.append_outgoing_messages(ready.take_persisted_messages(), &mut out.send_after_commit);
        if !ready.snapshot().is_empty() {
            // The snapshot's index is beyond the commit index, so the snapshot already includes all committed entries
            // that are waiting to be applied. Drop them.
            let covered = self.apply_queue.len();
            planted!(ApplyBehindSnapshot, let covered = 0);
            self.apply_queue.drop_entries_covered_by_snapshot(covered);
            self.install_snapshot(ready.snapshot().clone(), batch, &mut out)?;
            out.last_timestamped_entry = Some(TimestampedEntry {
                index: self.apply_state.applied,
                term: self.apply_state.applied_term,
                is_from_snapshot: true,
            });
        }
        if self.is_observed_by_simulator && (!ready.entries().is_empty() || !ready.snapshot().is_empty()) {
            let (term, index) = self.last_log_position();
            out.trace_events.push(TraceEvent::LogPersisted {
                shard: self.shard,
                replica: self.apply_state.replica,
                index,
                term,
                is_new: true,
            });
        }
        self.raft.mut_store().append(ready.take_entries(), batch);
        let before = self.raft.store().term_and_vote();
        if let Some(hard) = ready.hs() {
            let hard = hard.clone();
            self.raft.mut_store().set_hard_state(hard, batch);
            let (term, vote) = self.raft.store().term_and_vote();
            if (term, vote) != before {
                out.trace_events.push(TraceEvent::Voted {
                    shard: self.shard,
                    replica: self.apply_state.replica,
                    term,
                    vote,
                });
            }
        }
        self.apply_queue.push(ready.take_committed_entries());
        let is_withheld = self.witness_skips_apply();
        probe!(Raft, is_withheld && self.apply_queue.len() > 0, "a witness leaves committed entries unapplied");
        let entries = if is_withheld { Vec::new() } else { self.apply_queue.take_entries() };
        let changes_members = entries.iter().any(|entry| entry.get_entry_type() != EntryType::EntryNormal);
        let has_applied = self.apply(entries, batch, &mut out)?;
        self.raft.mut_store().evict_applied(applied_in_view);
        let has_compacted = self.compact(applied_in_view, batch);
        if has_applied || has_compacted {
            self.apply_state.write(self.shard, batch);
        }
        // Persist the hard state even if raft-rs did not ask for it, for two reasons. The persisted commit index must
        // not fall behind the applied index. And the commit of a membership change must be durable before any message
        // reveals it.
        if ready.hs().is_none() && (has_applied || has_compacted || has_unapplied_conf_change) {
            self.raft.store().write_hard_state(batch);
        }
        // During a recovery from quorum loss, the replica treats its whole log as committed, but may have to stop
        // applying just before a merge entry. Cap the persisted commit index at the applied index. Otherwise a restart,
        // which cancels the recovery, would apply the merge, and the next recovery attempt would discard the merged
        // rows.
        if self.has_left_group {
            self.raft.store().write_hard_state_up_to(self.apply_state.applied, batch);
        }
        // Decide whether the batch can skip its sync. Changes to rows need none: after a power failure they are
        // replayed from the log, which is durable on a quorum. A membership change must be synced, or the restarted
        // replica would request votes from replicas that no longer exist. A batch in which the state machine emitted
        // events for the store must be synced too, because the store handles each event only once.
        let changes_only_rows = out.events.is_empty() && !changes_members && !has_unapplied_conf_change;
        if changes_only_rows && !batch_must_sync && !ready.must_sync() {
            batch.skip_sync();
        } else if changes_only_rows
            && !batch_must_sync
            && ready.snapshot().is_empty()
            && before == self.raft.store().term_and_vote()
        {
            batch.defer_sync();
        }
        self.pending_ready = Some(Box::new(ready));
        Ok(out)
    }

    /// Returns a trace event if the leader's commit index has advanced. Call this at the start of a ready cycle, before
    /// entries are applied. Applying an entry may change the voters, and the event must list the voters that raft-rs
    /// used for the quorum.
    fn trace_event_for_new_commit(&mut self) -> Option<TraceEvent> {
        let raft = &self.raft;
        let index = raft.raft_log.committed;
        let term = raft.term;
        if !self.is_observed_by_simulator
            || index <= self.last_traced_commit_index
            || !self.is_leader()
            || !raft.commit_to_current_term()
        {
            return None;
        }
        self.last_traced_commit_index = index;
        Some(TraceEvent::Committed {
            shard: self.shard,
            replica: self.apply_state.replica,
            index,
            term,
            voters: self.voters(),
        })
    }

    /// Packs the queued commands into entries of at most `proposal_batch_bytes_max` bytes, or of one larger command. A
    /// command that may copy a large row into memory is the last one in its entry, so that applying can pause after it.
    fn flush_proposals(&mut self) {
        let mut queued = std::mem::take(&mut self.proposals.awaiting_append).into_iter().peekable();
        while queued.peek().is_some() {
            let mut tokens = Vec::new();
            let mut commands = Vec::new();
            let mut bytes = 0;
            let mut reads = 0;
            while let Some((token, command, row_access)) = queued.next_if(|(_, command, row_access)| {
                bytes == 0
                    || bytes + command.len() as u64 <= self.config.proposal_batch_bytes_max
                        && *row_access != CommandRowAccess::ImportsShardRows
            }) {
                bytes += command.len() as u64;
                tokens.push(token);
                commands.push(Bytes::from(command));
                reads += u32::from(row_access == CommandRowAccess::MayLeaveRowUnchanged);
                if matches!(row_access, CommandRowAccess::CopiesOldValue | CommandRowAccess::ImportsShardRows)
                    || reads == ROW_READS_PER_ENTRY_MAX.get()
                {
                    break;
                }
            }
            match self.raft.propose(encode(&commands)) {
                Ok(()) => self.record_appended_proposals(tokens),
                Err(_) => {
                    let refused =
                        tokens.into_iter().map(|token| (token, ProposalOutcome::Refused(RejectionReason::Overloaded)));
                    self.next_ready.outcomes.extend(refused);
                }
            }
        }
    }

    fn record_appended_proposals(&mut self, tokens: Vec<RequestToken>) {
        let index = self.raft.raft_log.last_index();
        self.proposals.record_appended(index, self.raft.term, tokens);
    }

    /// Reads the entries that lagging followers need, and lets raft-rs send them.
    fn fetch_entries_for_followers(&mut self, view: &View) -> Result<(), EngineError> {
        for request in self.raft.mut_store().take_fetch_requests() {
            // Skip a follower whose flow control window is full. When it next acknowledges an append, raft-rs requests
            // the entries again.
            let Some(budget) = self.log_fetch_budget_bytes(request.first_index) else { continue };
            let bytes_max = self.log_read_bytes_max.min(budget);
            let mode = self.take_log_read_blocking_mode();
            match mode.run_in_this_mode(|| self.raft.mut_store().read(&request, bytes_max, view)) {
                Ok(()) => self.raft.on_entries_fetched(request.context),
                Err(EngineError::NotCached(miss)) => self.wait_for_log_prefetch(request, miss),
                Err(error) => return Err(error),
            }
        }
        self.raft.mut_store().clear_fetched();
        Ok(())
    }

    /// Reports that this ready cycle's entries are written to the WAL but not synced yet. Call this before
    /// [`Self::advance`].
    ///
    /// The entries may be applied once other replicas have committed them: the rows that they change come later in the
    /// same WAL, so a crash cannot keep the rows and lose the entries. A leader counts itself towards the quorum only
    /// after [`Self::on_batch_synced`], so it returns the term and index of its last entry for that call.
    pub(crate) fn on_batch_written_unsynced(&mut self) -> Option<(u64, u64)> {
        let last = self.last_log_position();
        let leads = self.is_leader();
        let has_unsynced_entries = self.pending_ready.is_some() && self.raft.raft_log.persisted != last.1;
        if !has_unsynced_entries {
            return None;
        }
        self.raft.allow_applying_unsynced();
        leads.then_some(last)
    }

    /// Reports that the log is durable up to the position that [`Self::on_batch_written_unsynced`] returned. Returns
    /// whether the commit index advanced.
    pub(crate) fn on_batch_synced(&mut self, (term, index): (u64, u64)) -> bool {
        let leads = self.is_leader() && self.raft.term == term;
        probe!(
            Raft,
            leads && self.raft.raft_log.committed >= index,
            "followers commit an entry before their leader has synced it"
        );
        leads && self.raft.record_log_persisted(term, index)
    }

    /// Reports that the batch of the last [`Self::ready`] is committed, and returns the messages that may now be sent.
    pub fn advance(&mut self) -> Vec<OutgoingRaftMessage> {
        let Some(ready) = self.pending_ready.take() else { return Vec::new() };
        let final_messages = self.step_down_if_removed();
        let mut light = self.raft.advance(*ready, self.apply_state.applied);
        self.apply_queue.push(light.take_committed_entries());
        let mut messages = Vec::new();
        let mut after = Vec::new();
        self.append_outgoing_messages(final_messages, &mut messages);
        self.append_outgoing_messages(
            light.take_messages(),
            if self.has_unapplied_conf_change() { &mut after } else { &mut messages },
        );
        self.next_ready.send_after_commit.extend(after);
        if let Some(message) = self.leader_change.take_delayed_timeout_now() {
            self.on_timeout_now(*message);
        }
        self.start_pending_transfer();
        self.handle_role_change();
        self.assert_invariants();
        messages
    }

    /// Returns whether this replica is the leader and has committed a membership change that it has not applied yet.
    /// The change is then not durable locally, so messages that would reveal it must wait for the sync.
    ///
    /// For example, one of two replicas is removed, learns of it, and is destroyed. If the leader then restarted
    /// without the change, it would need the destroyed replica's vote and could never be elected again.
    fn has_unapplied_conf_change(&self) -> bool {
        planted!(AnnounceUnsavedChange, return false);
        let raft = &self.raft;
        self.is_leader() && (self.apply_state.applied + 1..=raft.raft_log.committed).contains(&raft.pending_conf_index)
    }
}
