//! Recovery from the permanent loss of a quorum, in which one surviving replica continues as a new group.

use super::*;

/// The offset added to the term and index of a recovered group, so that both exceed those of any lost replica.
const RECOVERY_TERM_AND_INDEX_JUMP: u64 = 1 << 20;

impl<M: Machine> Group<M> {
    /// Leaves the group and marks the whole log as committed, because only the lost voters knew the real commit index.
    /// Leaving is necessary because a membership change in the log could give the replica a quorum among the survivors,
    /// and it would then lead them instead of the recovered group.
    pub fn leave_group_and_force_commit(&mut self) {
        self.leave_group();
        self.raft.force_commit_all();
    }

    /// Stops participating in the group. The replica ignores messages and does not campaign until it is reopened.
    pub fn leave_group(&mut self) {
        self.raft.step_down();
        self.has_left_group = true;
        self.handle_role_change();
    }

    /// Returns whether every entry in the log is applied.
    pub fn has_applied_whole_log(&self) -> bool {
        self.apply_state.applied == self.raft.raft_log.last_index()
    }

    /// Writes the sole replica of the recovered group `shard`, with `machine` as its state. The new log starts far
    /// beyond the `term` and `index` at which the old group ended.
    pub fn write_recovered_group(
        (term, index): (u64, u64),
        shard: ShardId,
        peer: Peer,
        machine: &M,
        batch: &mut Batch,
    ) {
        let term = term + RECOVERY_TERM_AND_INDEX_JUMP;
        let index = index + RECOVERY_TERM_AND_INDEX_JUMP;
        let first = ApplyState::initial(peer.replica, &[peer], machine.encode_metadata());
        let row =
            ApplyState { applied: index, truncated_index: index, applied_term: term, truncated_term: term, ..first };
        row.write(shard, batch);
        Log::write_hard_state_at(shard, term, index, batch);
    }

    /// Returns the current term and the applied index. After a quorum loss, the raft group that is rebuilt from this
    /// replica starts beyond both.
    pub fn term_and_applied_index(&self) -> (u64, u64) {
        (self.raft.term, self.apply_state.applied)
    }

    /// Returns the term and index of the last applied entry.
    pub fn last_applied_position(&self) -> (u64, u64) {
        (self.apply_state.applied_term, self.apply_state.applied)
    }

    /// Returns the term and index of the last log entry. Of two replicas, the one with the higher pair has the more
    /// up-to-date log.
    pub fn last_log_position(&self) -> (u64, u64) {
        let log = &self.raft.raft_log;
        (log.last_term(), log.last_index())
    }
}
