//! Recovery from the permanent loss of a quorum, in which one surviving replica continues as a new group.

use super::*;

/// The offset added to the term and index of a recovered group, so that both exceed those of any lost replica.
const AHEAD: u64 = 1 << 20;

impl<M: Machine> Group<M> {
    /// Leaves the group and marks the whole log as committed, because only the lost voters knew the real commit index.
    /// Leaving is necessary because a membership change in the log could give the replica a quorum among the survivors,
    /// and it would then lead them instead of the recovered group.
    pub fn leave_with_all(&mut self) {
        self.leave();
        self.raft.force_commit_all();
    }

    /// Stops participating in the group. The replica ignores messages and does not campaign until it is reopened.
    pub fn leave(&mut self) {
        self.raft.step_down();
        self.has_left = true;
        self.notice_role_change();
    }

    /// Returns whether every entry in the log is applied.
    pub fn has_applied_all(&self) -> bool {
        self.row.applied == self.raft.raft_log.last_index()
    }

    /// Writes the sole replica of the recovered group `shard`, with `machine` as its state. The new log starts far
    /// beyond the `term` and `index` at which the old group ended.
    pub fn write_successor((term, index): (u64, u64), shard: ShardId, peer: Peer, machine: &M, batch: &mut Batch) {
        let (term, index) = (term + AHEAD, index + AHEAD);
        let first = GroupRow::first(peer.replica, &[peer], machine.row());
        let row = GroupRow { applied: index, truncated: index, applied_term: term, truncated_term: term, ..first };
        row.write(shard, batch);
        Log::write_beginning(shard, term, index, batch);
    }

    /// Returns the current term and the applied index, after which a recovered group continues.
    pub fn end(&self) -> (u64, u64) {
        (self.raft.term, self.row.applied)
    }

    /// Returns the term and index of the last applied entry.
    pub fn applied_end(&self) -> (u64, u64) {
        (self.row.applied_term, self.row.applied)
    }

    /// Returns the term and index of the last log entry. Of two replicas, the one with the higher pair has the more
    /// up-to-date log.
    pub fn log_end(&self) -> (u64, u64) {
        let log = &self.raft.raft_log;
        (log.last_term(), log.last_index())
    }
}
