//! The invariants of a replica, checked after each ready cycle. A failed assertion takes the replica out of service
//! ([`crate::store`]) before a bad entry or vote can reach its peers.

use super::*;

impl<M: Machine> Group<M> {
    pub(super) fn assert_invariants(&self) {
        self.assert_log_invariants();
        self.assert_member_invariants();
        self.assert_pending_request_invariants();
    }

    /// Asserts that the apply state, the log and raft-rs agree on the applied, committed and truncated indexes.
    fn assert_log_invariants(&self) {
        let shard = self.shard;
        let apply_state = &self.apply_state;
        let log = self.raft.store();
        let raft = &self.raft;
        let committed = raft.raft_log.committed;
        let last = raft.raft_log.last_index();
        let applied = apply_state.applied;
        assert!(
            applied <= committed && committed <= last,
            "{shard}: indexes out of order: applied {applied}, committed {committed}, last {last}"
        );
        assert_eq!(raft.raft_log.applied, applied, "{shard}: applied index differs from that of raft-rs");
        let truncated = raft::Storage::term(log, apply_state.truncated_index).ok();
        assert_eq!(
            (log.truncated_index(), truncated),
            (apply_state.truncated_index, Some(apply_state.truncated_term)),
            "{shard}: truncated index or term differs between the log and the apply state"
        );
        assert!(log.term_and_vote().0 <= raft.term, "{shard}: the term on disk is later than {}", raft.term);
    }

    /// Asserts that the state machine's descriptor and raft-rs have the same voters and learners.
    fn assert_member_invariants(&self) {
        let Some(machine) = &self.machine else { return };
        let shard = self.shard;
        let apply_state = &self.apply_state;
        let has = |id: &u64, role| machine.peer(ReplicaId(*id)).is_some_and(|peer| peer.role == role);
        assert!(
            apply_state.voters.iter().all(|id| has(id, PeerRole::Voter)),
            "{shard}: the descriptor does not match the voters {:?}",
            apply_state.voters
        );
        assert!(
            apply_state.learners.iter().all(|id| has(id, PeerRole::Learner)),
            "{shard}: the descriptor does not match the learners {:?}",
            apply_state.learners
        );
        assert!(
            !self.is_leader() || apply_state.voters.contains(&apply_state.replica.0),
            "{shard}: the leader is not a voter"
        );
    }

    /// Asserts that proposals are pending only on a leader and only for unapplied entries, and that reads are pending
    /// only on a leader or follower. A quiesced group must have no request that needs ticks.
    fn assert_pending_request_invariants(&self) {
        let shard = self.shard;
        let committed = self.raft.raft_log.committed;
        let proposals = self.proposals.len();
        let state = self.raft.state;
        assert!(self.is_leader() || proposals == 0, "{shard}: {proposals} proposals are pending on a follower");
        let may_read = matches!(state, StateRole::Leader | StateRole::Follower);
        assert!(may_read || self.pending_reads.len() == 0, "{shard}: reads are pending on a {state:?}");
        let next = self.proposals.first_pending_index();
        assert!(
            next.is_none_or(|next| next > self.apply_state.applied),
            "{shard}: the proposal at {next:?} is still pending after its index was applied"
        );
        let needs_ticks = || proposals > 0 || self.pending_reads.need_ticks(committed);
        assert!(
            !self.is_quiesced() || !needs_ticks(),
            "{shard}: {} requests are pending in a quiesced group",
            self.pending_request_count()
        );
    }
}
