//! A replica that cannot go on by its log. It *stalls* at an entry that needs a damaged value, since another result
//! than that of its peers must never come of it. It still votes and appends, and tries again when its store says so.
//!
//! If no peer has that value any more, the replica asks its leader for a snapshot. So does a follower whose disk is too
//! full for entries. The old rows stay until all new ones are staged, so no last copy is lost that way. No snapshot
//! gets past a lost value, so beside one the replica goes on appending: that key's deletion may need it for a majority.
//!
//! Invariant: a snapshot that the log does not need is installed only if it covers the whole log. So the replica
//! forgets no entry that it has acknowledged.

use super::{apply_queue::Stall, *};
use crate::probe::probe;

impl<M: Machine> Group<M> {
    /// The key whose damaged value keeps this replica from applying its log.
    pub(crate) fn stalled_at(&self) -> Option<&Bytes> {
        // A snapshot that raft has just taken covers that entry.
        self.unapplied.stalled_at().filter(|_| self.raft.snap().is_none())
    }

    /// The value may be repaired by now.
    pub(crate) fn retry_stalled(&mut self) {
        self.unapplied.retry();
    }

    /// Other replicas have applied the entry, and have replaced the value. A follower asks for their state. A leader
    /// hands over first.
    pub(crate) fn catch_up_by_snapshot(&mut self) {
        if self.unapplied.stalled_at().is_none() {
            return;
        }
        self.unapplied.set_needs_snapshot(true);
        if self.leads() {
            // A transfer would wait for these, and they for the value.
            self.proposals.give_up(&mut self.next_ready.outcomes);
            self.hand_over();
        } else {
            self.ask_for_snapshot();
        }
    }

    /// The shard has a lost value, so its leader can send no snapshot.
    pub(crate) fn forgo_snapshot(&mut self) {
        self.unapplied.set_needs_snapshot(false);
    }

    /// Whether an administrator has given up a value of the shard that is not deleted yet.
    pub(crate) fn set_awaits_deletion(&mut self, awaits_deletion: bool) {
        self.unapplied.set_awaits_deletion(awaits_deletion);
    }

    /// No replica has the value, and an administrator has given it up. The leader goes on as if the key were missing.
    /// All others stall at the same entry, and so get its state in a snapshot.
    pub(crate) fn discard(&mut self) {
        if self.leads() && self.raft.commit_to_current_term() {
            self.unapplied.retry_without_row();
        }
    }

    /// Carries out [`Self::discard`], before the entry at which the replica has stalled.
    #[inline]
    pub(super) fn discard_row(&mut self, stall: Option<&Stall>, batch: &mut Batch) -> Result<(), EngineError> {
        let Some(key) = stall.and_then(Stall::key_to_discard) else { return Ok(()) };
        self.machine.as_mut().expect("only a machine applies").discard(key, batch)
    }

    /// Asks the leader for a snapshot, once.
    pub(crate) fn ask_for_snapshot(&mut self) {
        if self.raft.has_leader() && !self.has_left {
            self.raft.ask_for_snapshot();
            self.wake();
        }
    }

    /// Whether a snapshot of this index can take the place of entries that are here and not applied.
    pub(super) fn is_covered_by(&self, index: u64) -> bool {
        index > self.row.applied && index == self.raft.raft_log.last_index()
    }

    /// Gives raft-rs a snapshot whose rows are in place.
    pub(super) fn step_snapshot(&mut self, message: Message) {
        let index = message.get_snapshot().get_metadata().index;
        if self.is_covered_by(index) && self.machine.as_ref().is_some_and(|machine| machine.range().is_some()) {
            probe!(Damage, "a snapshot takes the place of entries that a replica cannot apply");
            self.raft.step_covering_snapshot(message);
        } else {
            self.raft.step(message);
        }
    }
}
