//! Handles a replica that cannot make progress from its log. A replica *stalls* at an entry that needs a corrupt value,
//! because it must never compute a different result than its peers. It still votes and appends, and retries the entry
//! when its store tells it to.
//!
//! If no peer has that value any longer, the replica requests a snapshot from its leader. So does a follower whose disk
//! is too full to append entries. The old rows are kept until all of the snapshot's rows are staged, so this never
//! destroys a last copy. A shard with a value that is corrupt on every replica cannot produce a snapshot. In that case
//! the replica keeps appending, because the command that deletes that key may need this replica for a quorum.
//!
//! Invariant: a snapshot whose last entry is already in the replica's log is installed only if it covers the whole log,
//! so the replica never loses an entry that it has acknowledged.

use super::{apply_queue::CorruptValueStall, *};
use crate::probe::probe;

impl<M: Machine> Group<M> {
    /// Returns the key whose corrupt value prevents this replica from applying its log, if any.
    pub(crate) fn blocking_corrupt_key(&self) -> Option<&Bytes> {
        // Report no key if raft-rs has just accepted a snapshot. The snapshot covers the log entry that needs the
        // corrupt value, so that entry no longer has to be applied.
        self.apply_queue.blocking_corrupt_key().filter(|_| self.raft.snap().is_none())
    }

    /// Makes the next call of [`Self::ready`] retry the entry that needs a corrupt value, because the value may have
    /// been repaired.
    pub(crate) fn retry_stalled_entry(&mut self) {
        self.apply_queue.allow_stalled_entry_retry();
    }

    /// Skips the entry that needs a corrupt value by installing a snapshot. Called when no repair is possible, because
    /// the other replicas have applied the entry and overwritten the value. A follower requests the snapshot. A leader
    /// transfers leadership first.
    pub(crate) fn skip_stalled_entry_via_snapshot(&mut self) {
        if self.apply_queue.blocking_corrupt_key().is_none() {
            return;
        }
        self.apply_queue.set_needs_snapshot(true);
        if self.is_leader() {
            // Fail the pending proposals before transferring leadership. The transfer would wait for them to be
            // applied, which the corrupt value prevents.
            self.proposals.abort_all(&mut self.next_ready.outcomes);
            self.transfer_to_best_voter();
        } else {
            self.request_snapshot();
        }
    }

    /// Stops waiting for a snapshot and resumes appending. Called when a value of the shard is corrupt on every
    /// replica, which prevents the leader from sending a snapshot.
    pub(crate) fn cancel_snapshot_wait(&mut self) {
        self.apply_queue.set_needs_snapshot(false);
    }

    /// Sets whether the shard is waiting to delete a value that is corrupt on every replica, and that an administrator
    /// has discarded. While it is, a replica that cannot apply its log keeps appending entries despite its backlog, so
    /// that the deletion can commit.
    pub(crate) fn set_awaits_lost_key_deletion(&mut self, awaits_deletion: bool) {
        self.apply_queue.set_awaits_lost_key_deletion(awaits_deletion);
    }

    /// Makes a leader that is blocked on a corrupt value apply the entry as if the key did not exist. Called when no
    /// replica has the value and an administrator has discarded it. All followers are blocked at the same entry, so
    /// they receive the leader's state in a snapshot.
    pub(crate) fn discard_lost_value(&mut self) {
        if self.is_leader() && self.raft.commit_to_current_term() {
            self.apply_queue.retry_without_corrupt_row();
        }
    }

    /// Removes the corrupt row that blocks a log entry from being applied, if [`Self::discard_lost_value`] has
    /// requested that. Runs just before the entry is retried.
    #[inline]
    pub(super) fn discard_corrupt_row(
        &mut self,
        stall: Option<&CorruptValueStall>,
        batch: &mut Batch,
    ) -> Result<(), EngineError> {
        let Some(key) = stall.and_then(CorruptValueStall::key_to_discard) else { return Ok(()) };
        self.machine.as_mut().expect("only an initialised replica applies entries").discard_corrupt_row(key, batch)
    }

    /// Sends a single snapshot request to the leader.
    pub(crate) fn request_snapshot(&mut self) {
        if self.raft.has_leader() && !self.has_left_group {
            self.raft.request_snapshot_once();
            self.wake();
        }
    }

    /// Returns whether a snapshot at `index` covers the whole log, and so can replace its unapplied entries.
    pub(super) fn can_snapshot_replace_log(&self, index: u64) -> bool {
        index > self.apply_state.applied && index == self.raft.raft_log.last_index()
    }

    /// Passes a snapshot message to raft-rs. The snapshot's rows must already be stored.
    pub(super) fn step_snapshot(&mut self, message: Message) {
        let index = message.get_snapshot().get_metadata().index;
        if self.can_snapshot_replace_log(index)
            && self.machine.as_ref().is_some_and(|machine| machine.range().is_some())
        {
            probe!(Corruption, "a snapshot takes the place of entries that a replica cannot apply");
            self.raft.force_install_snapshot(message);
        } else {
            self.raft.step(message);
        }
    }
}
