//! Notices a forked log: the leader has another entry at an index that this replica has committed.
//!
//! Raft rules that out, unless voters forget. They do when their folders are restored from snapshots of different
//! moments: the older ones elect a leader, and the newest keeps entries of a history that has ended. raft-rs compares
//! nothing below its commit index, so that replica would acknowledge entries that it lacks, and answer stale reads.
//!
//! Only terms can show a fork, so the new history must not reuse those of the old one, see `Node::skip_terms`. A forked
//! replica falls silent, and its node exits. It saves and deletes nothing, since it may have the last copy of a write.

use super::*;
use crate::probe::probe;

/// The evidence of a forked log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fork {
    /// The group.
    pub shard: ShardId,
    /// An index that this replica has committed, and at which its leader has another entry.
    pub index: u64,
}

#[derive(Default)]
pub(super) struct ForkCheck {
    /// The index of [`Fork`].
    found_at: Option<u64>,
    /// Leaders of earlier terms prove nothing. A pre-vote can raise the commit index without raising the term, and an
    /// earlier leader may then have another entry there (Raft, figure 8).
    first_term: u64,
}

impl<M: Machine> Group<M> {
    /// The fork, once a leader has shown one. The replica takes part no more.
    pub fn fork(&self) -> Option<Fork> {
        self.fork_check.found_at.map(|index| Fork { shard: self.shard, index })
    }

    /// Compares a message with the committed entries, before raft-rs sees it. Leaves the group if it shows a fork.
    #[inline]
    pub(super) fn look_for_fork(&mut self, message: &Message) {
        planted!(IgnoreForkedLog, return);
        let committed = self.raft.raft_log.committed;
        match message.get_msg_type() {
            MessageType::MsgRequestPreVote if message.commit > committed => {
                // A pre-vote names the term after its sender's.
                self.fork_check.first_term = self.fork_check.first_term.max(message.term - 1);
            }
            MessageType::MsgAppend
                if message.index <= committed && message.term >= self.raft.term.max(self.fork_check.first_term) =>
            {
                let entries = message.entries.iter().map(|entry| (entry.index, entry.term));
                let mut shown = [(message.index, message.log_term)].into_iter().chain(entries);
                if let Some((index, _)) =
                    shown.find(|(index, term)| *index <= committed && self.contradicts(*index, *term))
                {
                    probe!(Admission, "a follower finds that its log has forked");
                    self.fork_check.found_at = Some(index);
                    self.leave();
                }
            }
            _ => {}
        }
    }

    /// Whether the committed entry at `index` cannot have this term.
    fn contradicts(&self, index: u64, term: u64) -> bool {
        let log = &self.raft.raft_log;
        let compacted = log.first_index() - 1;
        // raft-rs gives 0 for the term of a compacted entry. But terms never fall, so the last such entry bounds them.
        let Ok(own @ 1..) = log.term(index.max(compacted)) else { return false };
        if index < compacted { term > own } else { term != own }
    }

    /// The highest read index that this replica may answer now. A follower that has applied an entry of its leader's term
    /// has that leader's history. Each read index follows such an entry, so only a forked log waits longer for this.
    #[inline]
    pub(super) fn readable_index(&self) -> u64 {
        planted!(IgnoreForkedLog, return self.row.applied);
        if self.row.applied_term == self.raft.term || self.leads() { self.row.applied } else { 0 }
    }
}
