//! Read fences. A fence is a lower bound on a leader's read indexes, which makes reads wait for entries that are
//! proposed but not committed yet. The store sets a fence when it proposes to delete expired keys, so that neither the
//! leader nor a follower returns such a key.
//!
//! A read waits only for the fence that was in place when the leadership was confirmed for that read. Raising the fence
//! later does not delay it again.

use super::*;
use crate::probe::probe;

/// A lower bound on the read indexes that a leader hands out. Raising it to the end of the log makes reads wait for
/// entries that are proposed but not yet committed, such as the removal of expired keys.
#[derive(Default)]
pub(super) struct ReadIndexFence {
    /// The lowest read index that the leader may hand out in this term.
    pub read_index_min: u64,
    /// Whether the next call of [`Group::ready`] must raise `read_index_min` to the last log index.
    pub must_raise_read_index: bool,
    /// ReadIndex responses to followers, each held back until its index is committed. raft-rs treats a read index as a
    /// commit index, so sending one earlier would be unsafe.
    held_read_index_responses: Vec<Message>,
}

impl<M: Machine> Group<M> {
    /// Makes all reads whose read index is not confirmed yet wait until the proposals made so far are applied. A leader
    /// that is transferring its leadership accepts no proposals, so it rejects those reads instead, and they are
    /// retried on its successor.
    pub fn fence_reads(&mut self) {
        self.read_index_fence.must_raise_read_index = true;
        if self.is_transferring_leadership() {
            self.next_ready.refused_reads.extend(self.pending_reads.abort_all());
            self.raft.drop_messages(MessageType::MsgReadIndexResp);
        }
    }

    /// Raises the lower bound for this leader's read indexes to its last log index, if [`Self::fence_reads`] requested
    /// that. Reads then wait for all entries proposed so far. Call this after all queued proposals have been appended.
    pub(super) fn advance_read_index_fence(&mut self) {
        if std::mem::take(&mut self.read_index_fence.must_raise_read_index) {
            self.read_index_fence.read_index_min = self.raft.raft_log.last_index();
        }
    }

    /// Raises the index in a ReadIndex response to the minimum set by [`Self::fence_reads`]. Returns the response if
    /// that index is committed, and holds it back otherwise.
    pub(super) fn apply_read_index_fence(&mut self, mut response: Message) -> Option<Message> {
        response.index = response.index.max(self.read_index_fence.read_index_min);
        if response.index <= self.raft.raft_log.committed {
            return Some(response);
        }
        probe!(Raft, "a follower's read waits for the removal of expired keys");
        self.read_index_fence.held_read_index_responses.push(response);
        None
    }

    /// Sends the held ReadIndex responses whose index is now committed.
    pub(super) fn send_held_read_index_responses(&mut self, to: &mut Vec<OutgoingRaftMessage>) {
        let committed = self.raft.raft_log.committed;
        while self
            .read_index_fence
            .held_read_index_responses
            .first()
            .is_some_and(|response| response.index <= committed)
        {
            let response = self.read_index_fence.held_read_index_responses.remove(0);
            to.extend(self.to_outgoing(&response));
        }
    }
}
