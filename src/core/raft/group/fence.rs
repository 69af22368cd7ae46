//! A leader can make reads wait for entries that are not committed yet. A store does so for the removal of expired
//! keys, so that neither the leader nor a follower answers with one of them.
//!
//! A read waits for the fence of the moment at which it is confirmed. A later fence does not hold it up again.

use super::*;
use crate::probe::probe;

/// The entries that reads wait for, on a leader.
#[derive(Default)]
pub(super) struct Fence {
    /// The least read index of this term.
    pub index: u64,
    /// Whether the next turn moves the index to the end of the log.
    pub is_due: bool,
    /// Read indexes for followers. raft-rs takes a read index for committed, so each waits here until it is.
    held: Vec<Message>,
}

impl<M: Machine> Group<M> {
    /// Reads that are not confirmed yet wait for all proposals so far. A leader that hands over takes no proposals, so
    /// it refuses these reads, and they go to its successor.
    pub fn fence_reads(&mut self) {
        self.fence.is_due = true;
        if self.has_successor() {
            self.next_ready.refused_reads.extend(self.reads.give_up());
            self.raft.drop_messages(MessageType::MsgReadIndexResp);
        }
    }

    /// To be called when all proposals are in the log.
    pub(super) fn move_fence(&mut self) {
        if std::mem::take(&mut self.fence.is_due) {
            self.fence.index = self.raft.raft_log.last_index();
        }
    }

    /// Takes the answer to a follower's question for a read index. Gives it back if it may leave now.
    pub(super) fn pass_fence(&mut self, mut answer: Message) -> Option<Message> {
        answer.index = answer.index.max(self.fence.index);
        if answer.index <= self.raft.raft_log.committed {
            return Some(answer);
        }
        probe!(Raft, "a follower's read waits for the removal of expired keys");
        self.fence.held.push(answer);
        None
    }

    /// Sends the read indexes that are committed by now.
    pub(super) fn release_read_indexes(&mut self, to: &mut Vec<Outgoing>) {
        let committed = self.raft.raft_log.committed;
        while self.fence.held.first().is_some_and(|answer| answer.index <= committed) {
            let answer = self.fence.held.remove(0);
            to.extend(self.to_outgoing(&answer));
        }
    }
}
