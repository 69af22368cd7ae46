//! Heartbeat rounds, which confirm that this replica is still the leader. Reads wait for a round, and a leader steps
//! down if a quorum responds to its rounds too late.
//!
//! Ongaro's dissertation (section 6.2) requires a heartbeat round to succeed within an election timeout. raft-rs
//! instead counts any message, even the response to a very old heartbeat. A leader with a slow machine or slow links
//! would thus hear from all followers late, and stay leader forever without serving a request. Here each round is
//! identified by a ReadIndex context ([`crate::raft::pending::PendingReads::start_read_index_round`]). A leader without
//! reads starts a round once per election timeout, unless its group is quiesced.
//!
//! A leader steps down after two election timeouts without a successful round. (If all replicas are that slow, no
//! candidate could win either.) A follower that takes longer than one timeout is *slow*: it does not count as caught
//! up, and leadership is not transferred to it.
//!
//! A group does not quiesce during a round. When one leader on a store steps down, all quiesced leaders on that store
//! start a round too ([`crate::store`]). Otherwise each would detect the problem only on its next request.
//!
//! Durations are measured by the clock instead of in ticks, because a process with a slow disk ticks late and does not
//! make up for missed ticks.

use super::*;
use crate::probe::probe;

/// A follower read times out after the election timeout divided by this value.
const FOLLOWER_READ_TIMEOUT_DIVISOR: u32 = 4;

/// The number of election timeouts for which a previously silent replica must be back before leadership is transferred
/// to it.
const TRANSFER_COOLDOWN_ELECTION_TIMEOUTS: u64 = 3;

/// The state of a leader's periodic quorum check.
#[derive(Default)]
pub(super) struct QuorumCheck {
    /// The start time of the last heartbeat round.
    pub last_heartbeat_round_at: Instant,
    /// Whether this replica has stepped down, because a quorum responded to its heartbeats too slowly, since the last
    /// call of [`Group::take_stepped_down_flag`].
    pub stepped_down_on_timeout: bool,
}

impl<M: Machine> Group<M> {
    fn election_timeout(&self) -> Duration {
        self.config.tick * self.config.election_ticks as u32
    }

    /// Returns the time of the last tick.
    pub(super) fn now(&self) -> Instant {
        self.now.unwrap_or_default()
    }

    /// Returns whether replica `id` took longer than an election timeout to respond to the last round of heartbeats,
    /// which makes it unfit to lead.
    pub(super) fn is_peer_slow(&self, id: u64) -> bool {
        self.peers.heartbeat_round_trip(id).is_some_and(|took| took > self.election_timeout())
    }

    /// Transfers leadership like [`Self::transfer_leadership`], unless `to` was silent until recently. Its links may be
    /// flapping, and as leader it would be available only part of the time.
    pub fn transfer_leadership_unless_peer_flapping(&mut self, to: ReplicaId) {
        // Wake the group first. The check below measures time in ticks, and a quiesced group does not tick.
        self.wake();
        let steady_ticks = TRANSFER_COOLDOWN_ELECTION_TIMEOUTS * self.config.election_ticks as u64;
        if self.peers.contact_resumed_tick(to.0).is_none_or(|at| self.ticks >= at + steady_ticks) {
            self.transfer_leadership(to);
        }
    }

    /// Returns whether this replica has stepped down because of slow heartbeat rounds since the last call.
    pub fn take_stepped_down_flag(&mut self) -> bool {
        std::mem::take(&mut self.quorum_check.stepped_down_on_timeout)
    }

    /// Wakes a quiesced leader, and makes it start a heartbeat round on the next tick.
    pub fn check_leadership(&mut self) {
        self.wake();
        self.quorum_check.last_heartbeat_round_at = Instant::default();
    }

    /// Queues a linearizable read. A later call of [`Self::ready`] returns `token` once the read can be served. A
    /// follower accepts the read only if `may_ask_leader` lets it request a read index. A [witness] (a replica that
    /// does not apply entries) rejects the read, because it would never reach that index.
    pub fn queue_linearizable_read(
        &mut self,
        token: RequestToken,
        may_ask_leader: bool,
    ) -> Result<(), RejectionReason> {
        let asks_leader = may_ask_leader && !self.is_witness;
        planted!(WitnessServesReads, let asks_leader = may_ask_leader);
        if !self.can_bypass_read_index() || !self.is_leader() && !asks_leader {
            probe!(Raft, self.is_quiesced(), "a read wakes a quiet group");
            self.wake_for_request();
        }
        let may_read = self.is_leader() || asks_leader && self.raft.has_leader();
        if !may_read {
            return Err(RejectionReason::NotLeader);
        }
        if self.pending_reads.len() >= self.config.pending_reads_max {
            return Err(RejectionReason::Overloaded);
        }
        probe!(
            Raft,
            self.is_leader() && !self.raft.commit_to_current_term(),
            "a read reaches a leader before its first commit"
        );
        probe!(
            Raft,
            !self.is_leader() && self.pending_reads.oldest_round_started_at().is_some(),
            "a read reaches a follower whose earlier ReadIndex is under way"
        );
        probe!(Raft, self.raft.lead_transferee.is_some(), "a read reaches a leader that hands over");
        self.pending_reads.queued.push(token);
        planted!(JoinReadIndex if !self.is_leader(), if let Some((_, tokens)) = self.pending_reads.read_index_rounds_in_flight.values_mut().next_back() {
            tokens.append(&mut self.pending_reads.queued);
        });
        Ok(())
    }

    /// Queues a read that is served from the state that this replica has applied, without first getting a read index
    /// from the leader. The result may be stale, so the node that sent the read must itself limit how far this replica
    /// may lag.
    pub fn queue_stale_read(&mut self, token: RequestToken) -> Result<(), RejectionReason> {
        if self.is_witness {
            return Err(RejectionReason::NotLeader);
        }
        if self.pending_reads.len() >= self.config.pending_reads_max {
            return Err(RejectionReason::Overloaded);
        }
        // A stale read needs no confirmation from the leader, so queue it as already confirmed, with a read index of
        // zero. Every replica has applied that index, so the next ready cycle returns the read, even on a candidate.
        self.pending_reads.add_confirmed_read(token, 0, self.now());
        Ok(())
    }

    /// Returns the reads that a read index with this context would confirm. The result is empty if a read index has
    /// already arrived for them.
    pub fn unconfirmed_reads(&self, context: &[u8]) -> &[RequestToken] {
        let has_index = self.raft.read_states.iter().any(|state| state.request_ctx == context);
        if has_index { &[] } else { self.pending_reads.reads_in_round(context) }
    }

    /// Returns whether a ReadIndex round can start for the queued reads. A leader must have committed an entry of its
    /// term, or raft-rs silently drops the request. A follower keeps only one request in flight, so that the next one
    /// batches all reads that arrive in the meantime.
    pub(super) fn can_start_read_index(&self) -> bool {
        if self.pending_reads.queued.is_empty() {
            return false;
        }
        let has_committed = self.raft.commit_to_current_term();
        if self.is_leader() { has_committed } else { self.pending_reads.oldest_round_started_at().is_none() }
    }

    pub(super) fn flush_reads(&mut self) {
        planted!(ReadWithoutQuorum if self.is_leader(), self.next_ready.ready_reads.append(&mut self.pending_reads.queued));
        planted!(ReadWithoutLeader if !self.is_leader(), self.next_ready.ready_reads.append(&mut self.pending_reads.queued));
        if self.can_start_read_index() {
            self.start_read_index_round();
        }
    }

    /// Starts a ReadIndex round for all queued reads. A leader asks its followers to confirm its leadership. A follower
    /// asks its leader, which runs the round and responds with the read index.
    fn start_read_index_round(&mut self) {
        self.quorum_check.last_heartbeat_round_at = self.now();
        if self.apply_state.voters == [self.apply_state.replica.0] {
            // A sole voter confirms a read without sending heartbeats, so the latencies of its learners are not
            // measured again. Clear the old measurements. Otherwise a learner that was slow once would count as slow
            // forever, and never be promoted.
            self.peers.clear_heartbeat_round_trips();
        }
        let context =
            self.pending_reads.start_read_index_round(self.apply_state.replica.0, self.incarnation.0, self.now());
        self.raft.read_index(context);
    }

    /// Records the sender's latency if `message` is the response to a heartbeat round.
    pub(super) fn record_heartbeat_round_trip(&mut self, message: &Message) {
        let is_response = message.get_msg_type() == MessageType::MsgHeartbeatResponse && self.is_leader();
        let is_current = is_response && message.term == self.raft.term;
        let started_at =
            PendingReads::round_started_at(self.apply_state.replica.0, self.incarnation.0, &message.context)
                .filter(|_| is_current);
        if let Some(started_at) = started_at {
            self.peers.set_heartbeat_round_trip(message.from, self.now().since(started_at));
            if self.is_peer_slow(message.from) {
                // Resume ticking, so that another heartbeat round starts. The sender responded slowly, and counts as
                // slow until it responds quickly in a later round. Without ticks there may be no later round: a quorum
                // of faster replicas may have completed this one, and the group may have quiesced since.
                self.resume_ticking();
            }
        }
    }

    /// Checks the heartbeat rounds on each tick. A leader steps down if its oldest round has timed out, and starts a
    /// new round when one is due. A follower rejects its reads if they have timed out.
    pub(super) fn tick_heartbeat_rounds(&mut self) {
        if !self.is_leader() {
            return self.refuse_timed_out_reads();
        }
        if !self.raft.commit_to_current_term() {
            return;
        }
        let now = self.now();
        let timeout = self.election_timeout();
        let oldest = self.pending_reads.oldest_round_started_at();
        if oldest.is_some_and(|started_at| now.since(started_at) > timeout * 2) {
            let shard = self.shard;
            let replica = self.apply_state.replica;
            let term = self.raft.term;
            self.next_ready.trace_events.push(TraceEvent::SteppedDown { shard, replica, term });
            probe!(Raft, "a leader gives up since its rounds are answered too late");
            self.quorum_check.stepped_down_on_timeout = true;
            return self.raft.step_down();
        }
        if oldest.is_none() && now.since(self.quorum_check.last_heartbeat_round_at) >= timeout {
            self.start_read_index_round();
        }
    }

    /// Rejects all reads on a follower if the leader is slow to respond, or if this replica is slow to reach the read
    /// index. The router then sends the reads to the leader.
    fn refuse_timed_out_reads(&mut self) {
        let timeout = self.election_timeout() / FOLLOWER_READ_TIMEOUT_DIVISOR;
        if self
            .pending_reads
            .oldest_pending_started_at()
            .is_some_and(|started_at| self.now().since(started_at) > timeout)
        {
            probe!(Raft, "a follower refuses reads that have waited too long");
            self.next_ready.refused_reads.extend(self.pending_reads.abort_all());
        }
    }
}
