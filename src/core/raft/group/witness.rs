//! A *witness* votes and takes entries, but applies none, since that would meet a damaged page and end its node. So its
//! shard keeps a majority while other replicas are rebuilt. It simply never learns what is committed.

use super::*;
use crate::probe::probe;

/// Unapplied entries stay in memory. With more bytes than these a witness tries to apply them after all.
const UNAPPLIED_BYTES_MAX: u64 = 256 << 20;
/// A witness waits so many times longer for an election, since a leader has to apply.
const PATIENCE: u64 = 4;

impl<M: Machine> Group<M> {
    /// Makes this replica a witness, for as long as it is open.
    pub(crate) fn become_witness(&mut self) {
        self.is_witness = true;
    }

    /// Takes the commit index out of a message to a witness.
    #[cold]
    pub(super) fn hide_commit(&mut self, message: &mut Message) {
        use MessageType::{MsgAppendResponse, MsgHeartbeatResponse};
        let is_answer = matches!(message.get_msg_type(), MsgAppendResponse | MsgHeartbeatResponse);
        if !is_answer && self.raft.store().bytes() <= UNAPPLIED_BYTES_MAX {
            probe!(message.commit > self.raft.raft.raft_log.committed, "a witness is not told what is committed");
            (message.commit, message.commit_term) = (0, 0);
        }
    }

    /// Whether a witness leaves this tick out. It counts up to the time after which it votes, and slowly from there.
    pub(super) fn lets_others_campaign(&self) -> bool {
        let is_due = || !self.leads() && self.raft.raft.election_elapsed >= self.config.election_ticks;
        self.is_witness && is_due() && !self.ticks.is_multiple_of(PATIENCE)
    }
}
