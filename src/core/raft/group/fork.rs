//! Detects a forked log, where the leader has a different entry at an index that this replica has committed.
//!
//! Raft rules this out unless voters lose state, which happens when their data directories are restored from snapshots
//! taken at different times. The older replicas elect a leader, while the newest one keeps entries from an abandoned
//! history. raft-rs compares nothing below its commit index, so that replica would acknowledge entries that it does not
//! have, and serve stale reads.
//!
//! Only terms can reveal a fork, so the new history must not reuse the terms of the old one; see
//! `Node::jump_to_later_term`. A forked replica stops participating, and its node exits. It persists and deletes
//! nothing, because it may hold the last copy of a write.

use super::*;
use crate::probe::probe;

/// Evidence that a replica's committed log has diverged from its leader's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogDivergence {
    /// The shard whose log has diverged from its leader's.
    pub shard: ShardId,
    /// An index that this replica has committed, but at which the leader has a different entry.
    pub index: u64,
}

/// The state with which a replica detects that its committed log has diverged from its leader's.
#[derive(Default)]
pub(super) struct LogForkCheck {
    /// The index of a committed local entry that conflicts with the leader's log, if one was found.
    diverged_at_index: Option<u64>,
    /// The lowest leader term for which a conflict between an append and a committed entry proves that the logs have
    /// diverged. A pre-vote request can advance this replica's commit index without advancing its term. A leader with a
    /// lower term than that request's sender may then legitimately have a different entry at that index (Raft, figure
    /// 8).
    fork_proving_term_min: u64,
}

impl<M: Machine> Group<M> {
    /// Returns the evidence that this replica's committed log has diverged from its leader's, if it has. Such a replica
    /// no longer participates in its group.
    pub fn log_divergence(&self) -> Option<LogDivergence> {
        self.log_fork_check.diverged_at_index.map(|index| LogDivergence { shard: self.shard, index })
    }

    /// Compares an incoming append with the committed entries before raft-rs sees it. If they conflict, the logs have
    /// diverged, and this replica stops participating in its group.
    #[inline]
    pub(super) fn check_for_forked_log(&mut self, message: &Message) {
        planted!(IgnoreDivergedLog, return);
        let committed = self.raft.raft_log.committed;
        match message.get_msg_type() {
            MessageType::MsgRequestPreVote if message.commit > committed => {
                // The pre-vote may advance this replica's commit index. From then on, a conflicting append proves
                // divergence only if its term is at least the current term of the pre-vote's sender. That is
                // `message.term - 1`, because a pre-vote request carries the next term.
                self.log_fork_check.fork_proving_term_min =
                    self.log_fork_check.fork_proving_term_min.max(message.term - 1);
            }
            MessageType::MsgAppend
                if message.index <= committed
                    && message.term >= self.raft.term.max(self.log_fork_check.fork_proving_term_min) =>
            {
                let entries = message.entries.iter().map(|entry| (entry.index, entry.term));
                let mut leader_entries = [(message.index, message.log_term)].into_iter().chain(entries);
                if let Some((index, _)) = leader_entries
                    .find(|(index, term)| *index <= committed && self.conflicts_with_committed(*index, *term))
                {
                    probe!(Fencing, "a follower finds that its log has forked");
                    self.log_fork_check.diverged_at_index = Some(index);
                    self.leave_group();
                }
            }
            _ => {}
        }
    }

    /// Returns whether the committed entry at `index` provably has a term other than `term`.
    fn conflicts_with_committed(&self, index: u64, term: u64) -> bool {
        let log = &self.raft.raft_log;
        let compacted = log.first_index() - 1;
        // raft-rs returns 0 as the term of a compacted entry. In that case, use the term of the last compacted entry
        // instead. Terms never decrease along the log, so that term is an upper bound for the term at `index`.
        let Ok(own @ 1..) = log.term(index.max(compacted)) else { return false };
        if index < compacted { term > own } else { term != own }
    }

    /// Returns the highest read index that this replica may serve: its applied index, or zero on a follower that has
    /// not applied an entry of the current term. Only such an entry proves that the follower shares its leader's
    /// history. A leader's read index is never before its term's first entry, so this rule delays only a replica whose
    /// log has diverged.
    #[inline]
    pub(super) fn servable_read_index_max(&self) -> u64 {
        planted!(IgnoreDivergedLog, return self.apply_state.applied);
        if self.apply_state.applied_term == self.raft.term || self.is_leader() { self.apply_state.applied } else { 0 }
    }
}
