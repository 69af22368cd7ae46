//! Leadership checks, which confirm reads without raft-rs and without waking a quiesced group. The store batches the
//! requests of all its shards into one message. A read that gets no timely response falls back to [`super::rounds`].
//!
//! The rules are those of ReadIndex (Ongaro's dissertation, section 6.4), and do not depend on clocks:
//! - a round starts after its reads have arrived, and a response counts only for its own round;
//! - the leader has committed an entry of its term, and no membership change is pending;
//! - a quorum of voters has been in that term at some point since the round started. A requesting follower counts as
//!   one of them, so with three voters the leader can respond immediately.

use super::*;
use crate::{
    probe::probe,
    wire::{LeadershipCheckKind, LeadershipCheckMessage},
};

/// The timeout in ticks for a leadership check, in which stores confirm the leader's term with each other instead of
/// using ReadIndex in raft-rs.
const LEADERSHIP_CHECK_TIMEOUT_TICKS: u64 = 2;

impl<M: Machine> Group<M> {
    /// Lets reads be confirmed with [`LeadershipCheckMessage`]s between stores, instead of ReadIndex rounds of raft-rs.
    /// Only shards enable this, because Prophet's members do not respond to these messages.
    pub(crate) fn allow_leadership_checks(&mut self) {
        self.pending_reads.allows_read_index_bypass = true;
    }

    /// Returns whether this replica and `others` form a quorum of the voters.
    fn forms_quorum_with(&self, others: &[ReplicaId]) -> bool {
        let is_among = |voter: &&u64| **voter == self.apply_state.replica.0 || others.contains(&ReplicaId(**voter));
        2 * self.apply_state.voters.iter().filter(is_among).count() > self.apply_state.voters.len()
    }

    /// Returns the commit index as the read index, if this replica is the leader and may serve linearizable reads at
    /// that index as soon as a quorum confirms its term. Returns `None` otherwise, for example during a membership
    /// change or a leadership transfer.
    fn read_index(&self) -> Option<u64> {
        let raft = &self.raft;
        let is_steady = raft.commit_to_current_term() && !raft.has_pending_conf();
        let is_fenced = self.read_index_fence.must_raise_read_index
            || self.read_index_fence.read_index_min > raft.raft_log.committed;
        (self.is_leader() && is_steady && !self.is_transferring_leadership() && !is_fenced)
            .then_some(raft.raft_log.committed)
    }

    /// Returns whether the queued reads can be confirmed with messages between stores, without a ReadIndex round of
    /// raft-rs.
    pub(super) fn can_bypass_read_index(&self) -> bool {
        let raft = &self.raft;
        let may_request = match raft.state {
            StateRole::Leader => self.read_index().is_some(),
            StateRole::Follower => {
                raft.leader_id != raft::INVALID_ID && self.forms_quorum_with(&[ReplicaId(raft.leader_id)])
            }
            _ => false,
        };
        planted!(ReadWithoutQuorum if self.is_leader(), return false);
        planted!(ReadWithoutLeader if !self.is_leader(), return false);
        self.pending_reads.can_bypass_read_index() && may_request
    }

    /// Starts confirming the queued reads with messages between stores, bypassing raft-rs, if that is possible. Calls
    /// `send` with each request and its destination store.
    pub(crate) fn start_leadership_check(&mut self, mut send: impl FnMut(StoreId, LeadershipCheckMessage)) {
        if self.pending_reads.queued.is_empty() || self.pending_ready.is_some() {
            return;
        }
        if !self.can_bypass_read_index() {
            return self.resume_ticking();
        }
        let from = self.apply_state.replica;
        let raft = &self.raft;
        let round_id = (self.incarnation, self.pending_reads.start_leadership_check(self.ticks));
        let recipients = if self.is_leader() { &self.apply_state.voters[..] } else { &[raft.leader_id] };
        let peers =
            recipients.iter().filter(|to| **to != from.0).filter_map(|to| self.machine.as_ref()?.peer(ReplicaId(*to)));
        for Peer { replica: to, store, .. } in peers {
            send(
                store,
                LeadershipCheckMessage {
                    shard: self.shard,
                    from,
                    to,
                    term: raft.term,
                    round_id,
                    kind: LeadershipCheckKind::Request,
                },
            );
        }
        if self.is_leader() {
            self.record_term_confirmation(round_id.1, from);
        }
    }

    /// Returns the response to a read confirmation request. On a leader, `time` returns the shard's current time.
    pub(crate) fn handle_read_confirmation_request(
        &self,
        request: &LeadershipCheckMessage,
        time: impl FnOnce() -> u64,
    ) -> LeadershipCheckMessage {
        let has_term = request.term == self.raft.term;
        let is_quorum = self.forms_quorum_with(&[request.from]);
        let kind = match self.read_index() {
            _ if !has_term || self.has_left_group => LeadershipCheckKind::Refuse,
            Some(index) if is_quorum => LeadershipCheckKind::ReadIndex { index, time: time() },
            _ if self.is_leader() => LeadershipCheckKind::Refuse,
            _ => LeadershipCheckKind::TermConfirmed,
        };
        probe!(Raft, !has_term, "a question for a read meets a replica of another term");
        LeadershipCheckMessage { from: request.to, to: request.from, kind, ..*request }
    }

    /// Handles the response to a read confirmation request. If the response carries the shard's current time according
    /// to the leader, calls `on_time` with that time for each confirmed read.
    pub(crate) fn handle_read_confirmation_response(
        &mut self,
        response: &LeadershipCheckMessage,
        mut on_time: impl FnMut(RequestToken, u64),
    ) {
        let round_number = response.round_id.1;
        let is_own = response.round_id.0 == self.incarnation && response.term == self.raft.term;
        let Some(round) = self.pending_reads.leadership_check_mut(round_number).filter(|_| is_own) else { return };
        match response.kind {
            LeadershipCheckKind::TermConfirmed if self.raft.state == StateRole::Leader => {
                self.record_term_confirmation(round_number, response.from)
            }
            LeadershipCheckKind::ReadIndex { index, time } if response.from.0 == self.raft.leader_id => {
                round.tokens.iter().filter(|_| time > 0).for_each(|token| on_time(*token, time));
                self.raft.advance_commit_to_read_index(response.from.0, index);
                self.confirm_leadership_check(round_number, index);
            }
            _ => {
                probe!(Raft, "a read takes raft's way, since its question is refused");
                self.pending_reads.fall_back_to_read_index(|other| other.round_number == round_number);
                self.wake();
            }
        }
    }

    /// On a leader: records that `voter` confirmed the term in round `round_number`, and completes the round once a
    /// quorum has.
    fn record_term_confirmation(&mut self, round_number: u64, voter: ReplicaId) {
        let Some(round) = self.pending_reads.leadership_check_mut(round_number) else { return };
        round.confirmed_by.push(voter);
        let confirmed_by = round.confirmed_by.clone();
        match self.read_index() {
            Some(index) if self.forms_quorum_with(&confirmed_by) => self.confirm_leadership_check(round_number, index),
            Some(_) => {}
            None => {
                self.pending_reads.fall_back_to_read_index(|other| other.round_number == round_number);
                self.wake();
            }
        }
    }

    fn confirm_leadership_check(&mut self, round_number: u64, index: u64) {
        probe!(Raft, self.is_quiesced(), "a read is confirmed in a quiet group");
        if index > self.raft.raft_log.committed {
            // This replica has not committed up to the read index yet. Make sure that the raft group ticks even if it
            // was quiesced, so that the reads time out if the missing entries never arrive.
            self.resume_ticking();
        }
        self.pending_reads.confirm_leadership_check(round_number, index, self.now());
    }

    /// Times out the read confirmation requests to other stores that got no response. Their reads fall back to a
    /// ReadIndex round of raft-rs.
    pub(super) fn expire_leadership_checks(&mut self) {
        let ticks = self.ticks;
        if self
            .pending_reads
            .fall_back_to_read_index(|round| ticks >= round.start_tick + LEADERSHIP_CHECK_TIMEOUT_TICKS)
        {
            probe!(Raft, "a read takes raft's way, since its question has no answer");
            self.wake();
        }
    }
}
