//! Handles incoming raft messages, and prepares outgoing ones.

use super::*;
use crate::probe::probe;

impl<M: Machine> Group<M> {
    /// Processes a message from another replica. Messages that raft-rs would mishandle are dropped.
    pub fn step(&mut self, message: RaftMessage) {
        if let Ok(inner) = Message::parse_from_carllerche_bytes(&message.message) {
            self.step_decoded(&message, inner);
        }
    }

    /// Passes a raft snapshot message to raft-rs, after the store has written the snapshot's rows. Unlike
    /// [`Self::step`], this does not drop the message if the replica has [stopped participating](Self::leave_group) in
    /// its group. The snapshot has already replaced the replica's rows, so its raft log must be reset to the snapshot's
    /// index to be consistent with them.
    pub fn step_installed_snapshot(&mut self, snapshot: RaftMessage) {
        let had_left = std::mem::take(&mut self.has_left_group);
        self.step(snapshot);
        if had_left {
            self.leave_group();
        }
    }

    /// Processes a message like [`Self::step`], for a caller that has already decoded the raft-rs payload into `inner`.
    pub fn step_decoded(&mut self, message: &RaftMessage, mut inner: Message) {
        let is_misaddressed = inner.to != self.apply_state.replica.0 || inner.from != message.from.replica.0;
        if is_misaddressed || self.has_left_group || self.must_drop(&inner) {
            return;
        }
        self.check_for_forked_log(&inner);
        if self.has_left_group {
            return;
        }
        self.remember_sender(message.from);
        let kind = inner.get_msg_type();
        let is_quiesce =
            message.quiesce_index.is_some() && (kind == MessageType::MsgHeartbeat || self.quiescence.is_quiesced);
        match kind {
            _ if is_quiesce || self.stays_quiesced_on(&inner) => {}
            // A heartbeat makes a quiesced group tick again, but does not count as activity, so the group may quiesce
            // again soon.
            MessageType::MsgHeartbeat | MessageType::MsgHeartbeatResponse => self.resume_ticking(),
            _ => self.wake(),
        }
        probe!(
            Raft,
            inner.term != 0 && inner.term < self.raft.term && self.is_leader(),
            "a leader gets a message of an earlier term"
        );
        probe!(
            Raft,
            kind == MessageType::MsgAppend && inner.term > self.raft.term && self.is_leader(),
            "a leader learns of its successor from an append"
        );
        self.record_heartbeat_round_trip(&inner);
        if kind == MessageType::MsgAppend {
            self.fully_replicated_index = inner.reject_hint;
            if self.apply_queue.drops_new_entries() {
                inner.entries.clear();
            }
        }
        let needs_own_round = kind == MessageType::MsgReadIndex;
        planted!(ReuseReadContext, let needs_own_round = false);
        if needs_own_round {
            probe!(
                Raft,
                self.is_read_index_in_flight(&inner.entries[0].data),
                "a follower's ReadIndex arrives again while its first round runs"
            );
            probe!(
                Raft,
                !self.raft.commit_to_current_term(),
                "a follower's ReadIndex reaches a leader before its first commit"
            );
            inner.entries[0].data = self.pending_reads.unique_read_index_context(&inner.entries[0].data);
        }
        let log = &self.raft.raft_log;
        match kind {
            MessageType::MsgTimeoutNow if log.committed > log.applied => {
                probe!(Raft, "the order to take over waits until committed entries are applied");
                self.leader_change.delay_timeout_now(inner);
                return;
            }
            MessageType::MsgTimeoutNow => self.on_timeout_now(inner),
            MessageType::MsgAppend if inner.index < log.committed => self.raft.step_append_below_commit(inner),
            MessageType::MsgSnapshot => self.step_snapshot(inner),
            MessageType::MsgAppendResponse if !inner.reject && self.is_leader() && inner.term == self.raft.term => {
                let from = inner.from;
                let index = inner.index;
                let has_new_index = self.raft.prs().get(from).is_some_and(|progress| index != progress.matched);
                self.raft.step(inner);
                if !has_new_index {
                    self.resume_replication_after_probe(from, index);
                }
            }
            _ => self.raft.step(inner),
        }
        if let Some(last) = message.quiesce_index.filter(|_| kind == MessageType::MsgHeartbeat) {
            self.quiesce_with_leader(message.from.replica, last);
        }
        self.handle_role_change();
    }

    /// Returns whether this leader is already confirming the ReadIndex request that a follower has tagged with
    /// `context`.
    fn is_read_index_in_flight(&self, context: &[u8]) -> bool {
        self.raft.read_only.read_index_queue.iter().any(|round| round.starts_with(context))
    }

    /// Records that the replica `from` is alive. If this replica's shard descriptor does not list the sender, also
    /// remembers the sender's store so that messages can be sent back to it: it may be a leader that joined the group
    /// recently.
    fn remember_sender(&mut self, from: Peer) {
        self.has_new_follower |= self.peers.mark_reachable(from.replica.0);
        if self.raft.prs().get(from.replica.0).is_some() {
            let was_silent = self.is_leader() && self.is_peer_unresponsive(from.replica.0);
            self.has_new_follower |= was_silent;
            self.peers.record_message(from.replica.0, self.ticks, was_silent);
        }
        let is_known = self.machine.as_ref().is_some_and(|machine| machine.peer(from.replica).is_some());
        if !is_known {
            while self.unknown_senders.len() >= UNKNOWN_SENDERS_MAX.get() {
                self.unknown_senders.pop_first();
            }
            self.unknown_senders.insert(from.replica, from);
        }
    }

    /// Returns whether raft-rs would mishandle the message or panic on it.
    fn must_drop(&self, message: &Message) -> bool {
        let raft = &self.raft;
        let own = self.apply_state.replica.0;
        let kind = message.get_msg_type();
        // raft-rs treats a message without a term as local. Only a follower's ReadIndex request legitimately has none.
        let has_term = message.term != 0 || kind == MessageType::MsgReadIndex;
        if message.from == own || !has_term || message.term.saturating_sub(raft.term) > TERMS_AHEAD_MAX {
            return true;
        }
        match kind {
            // raft-rs would silently forward a proposal or a transfer request to the leader, or panic. Our followers
            // reject such requests instead of forwarding them, so no valid peer sends these messages.
            MessageType::MsgPropose | MessageType::MsgTransferLeader => true,
            // Drop a ReadIndex request on a follower, because raft-rs would forward it. Also drop one without exactly
            // one entry, because raft-rs assumes that this entry, the read's context, is present.
            MessageType::MsgReadIndex => !self.is_leader() || message.entries.len() != 1,
            // Drop `MsgTimeoutNow` if this replica is the only voter. It would win the election at once, and become
            // leader before its log is durable.
            MessageType::MsgTimeoutNow => self.apply_state.voters == [own],
            MessageType::MsgAppend => is_malformed_append(message),
            // Drop a follower's delayed rejection of an append if the follower has since acknowledged entries beyond
            // the rejected position. It would make raft-rs set the follower's next index below its match index (raft-rs
            // #557).
            MessageType::MsgAppendResponse => {
                let progress = raft.prs().get(message.from);
                let is_late = message.reject && progress.is_some_and(|progress| message.reject_hint < progress.matched);
                probe!(Raft, is_late, "a late rejection of an append arrives");
                is_late || message.index.max(message.reject_hint) > raft.raft_log.last_index()
            }
            other => raft::raw_node::is_local_msg(other),
        }
    }

    /// Reports that the store of `replica` is unreachable. raft-rs then probes the replica instead of streaming to it,
    /// and leadership is not transferred to it until it is heard from again.
    pub fn report_unreachable(&mut self, replica: ReplicaId) {
        self.raft.report_unreachable(replica.0);
        self.peers.mark_unreachable(replica.0);
        self.abort_leader_transfer_to(replica);
    }

    /// Converts raft-rs messages and adds them to `to`. Holds back appends that exceed the send window, ReadIndex
    /// responses whose index is not committed yet (see [`Self::fence_reads`]), and placeholder snapshots that are not
    /// filled in yet.
    pub(super) fn append_outgoing_messages(&mut self, messages: Vec<Message>, to: &mut Vec<OutgoingRaftMessage>) {
        for mut message in messages {
            match message.get_msg_type() {
                MessageType::MsgAppend => {
                    let Some(uses_bulk_channel) = self.throttle_append(&mut message) else { continue };
                    // Send the follower the highest log index that all replicas have. It goes into `reject_hint`, a
                    // field that raft-rs does not use in appends.
                    message.reject_hint = self.fully_replicated_index();
                    to.extend(
                        self.to_outgoing(&message)
                            .map(|outgoing| OutgoingRaftMessage { uses_bulk_channel, ..outgoing }),
                    );
                    continue;
                }
                MessageType::MsgReadIndexResp => {
                    planted!(ReuseReadContext, {
                        to.extend(self.to_outgoing(&message));
                        continue;
                    });
                    message.entries[0].data = PendingReads::original_read_index_context(&message.entries[0].data);
                    let Some(response) = self.apply_read_index_fence(message) else { continue };
                    message = response;
                }
                MessageType::MsgSnapshot => {
                    self.snapshot_messages_awaiting_data.push(message);
                    continue;
                }
                _ => {}
            }
            to.extend(self.to_outgoing(&message));
        }
    }

    /// Encodes and addresses a raft-rs message. Returns `None` if the receiver's store is unknown, because the replica
    /// was removed or has not been added yet.
    pub(super) fn to_outgoing(&self, message: &Message) -> Option<OutgoingRaftMessage> {
        let find = |id: u64| {
            let id = ReplicaId(id);
            self.machine
                .as_ref()
                .and_then(|machine| machine.peer(id))
                .or_else(|| self.unknown_senders.get(&id).copied())
        };
        let to = find(message.to)?;
        let own =
            Peer { replica: self.apply_state.replica, store: crate::types::StoreId::NONE, role: PeerRole::Learner };
        let from = find(message.from).unwrap_or(own);
        let bytes = message.write_to_bytes().expect("a message encodes");
        let kind = message.get_msg_type();
        let is_snapshot = kind == MessageType::MsgSnapshot;
        // Include the shard's key range if the receiving store may not have a replica yet. That store creates the
        // replica only if no other shard holds keys of that range there.
        let may_create = is_snapshot || self.has_acknowledged_nothing(ReplicaId(message.to)) || is_vote_request(kind);
        let uses_bulk_channel = bytes.len() > BULK_MESSAGE_THRESHOLD_BYTES.get() || is_snapshot;
        let machine = self.machine.as_ref();
        let epoch = machine.map_or(Epoch::NONE, M::epoch);
        let range = machine.filter(|_| may_create).and_then(M::range).cloned();
        // A raft-rs message cannot announce quiescence, so MatrixKV's `RaftMessage` wrapper does that with
        // `quiesce_index`. A leader sets it on the heartbeats of the ready cycle in which it quiesced, and a quiesced
        // follower on its heartbeat responses.
        let quiesce_index = match kind {
            MessageType::MsgHeartbeat
                if self.quiescence.has_unsent_quiesce_heartbeats && self.quiescence.is_quiesced =>
            {
                Some(self.raft.raft_log.last_index())
            }
            MessageType::MsgHeartbeatResponse if self.quiescence.is_quiesced => Some(self.apply_state.applied),
            _ => None,
        };
        let message = RaftMessage { shard: self.shard, from, to, epoch, range, quiesce_index, message: bytes.into() };
        Some(OutgoingRaftMessage { message, uses_bulk_channel, is_snapshot })
    }

    /// On a leader: returns whether `replica` has not acknowledged any entry yet.
    pub fn has_acknowledged_nothing(&self, replica: ReplicaId) -> bool {
        self.is_leader() && self.raft.prs().get(replica.0).is_some_and(|progress| progress.matched == 0)
    }

    /// On a leader: returns whether `replica` is a learner that has not acknowledged any entry yet.
    pub fn is_new_learner(&self, replica: ReplicaId) -> bool {
        self.apply_state.learners.contains(&replica.0) && self.has_acknowledged_nothing(replica)
    }
}

/// Returns whether an append is malformed: its entries are not contiguous, or one of them or the preceding entry has no
/// term.
fn is_malformed_append(append: &Message) -> bool {
    let follows = |(nth, entry): (u64, &Entry)| entry.term != 0 && entry.index.checked_sub(append.index) == Some(nth);
    append.log_term == 0 || !(1..).zip(append.entries.iter()).all(follows)
}

/// Returns whether the message is a vote or pre-vote request.
fn is_vote_request(kind: MessageType) -> bool {
    matches!(kind, MessageType::MsgRequestVote | MessageType::MsgRequestPreVote)
}
