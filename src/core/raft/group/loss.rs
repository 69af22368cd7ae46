//! After a group has lost the majority of its voters for good, one replica goes on alone.

use super::*;

/// Is added to term and index of the group that goes on: no lost replica has reached the sums.
const AHEAD: u64 = 1 << 20;

impl<M: Machine> Group<M> {
    /// Takes the whole log for committed, since only the lost voters knew how much of it is. The replica leaves its
    /// group: a membership change in the log could give it a majority among those that are left, and it would lead them
    /// in place of its successor.
    pub fn leave_with_all(&mut self) {
        self.leave();
        self.raft.force_commit_all();
    }

    /// Takes no further message, and does not campaign, until the replica is opened again.
    pub fn leave(&mut self) {
        self.raft.step_down();
        self.has_left = true;
        self.notice_role_change();
    }

    /// Whether every entry of the log is applied.
    pub fn has_applied_all(&self) -> bool {
        self.row.applied == self.raft.raft_log.last_index()
    }

    /// Writes the only replica of the group `shard`, with `machine` as its data. It goes on where a group has ended, at
    /// this term and index.
    pub fn write_successor((term, index): (u64, u64), shard: ShardId, peer: Peer, machine: &M, batch: &mut Batch) {
        let (term, index) = (term + AHEAD, index + AHEAD);
        let first = GroupRow::first(peer.replica, &[peer], machine.row());
        let row = GroupRow { applied: index, truncated: index, applied_term: term, truncated_term: term, ..first };
        row.write(shard, batch);
        Log::write_beginning(shard, term, index, batch);
    }

    /// The current term and the applied index, behind which a successor goes on.
    pub fn end(&self) -> (u64, u64) {
        (self.raft.term, self.row.applied)
    }

    /// The term and the index of the last applied entry.
    pub fn applied_end(&self) -> (u64, u64) {
        (self.row.applied_term, self.row.applied)
    }

    /// The term and the index of the last entry. Of two replicas that with the higher pair has all that the other has.
    pub fn log_end(&self) -> (u64, u64) {
        let log = &self.raft.raft_log;
        (log.last_term(), log.last_index())
    }
}
