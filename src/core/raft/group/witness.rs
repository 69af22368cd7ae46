//! A *witness* votes and takes entries, but applies none, since that would meet a damaged page and end its node. So its
//! shard keeps a majority while other replicas are rebuilt. It serves no read and installs no snapshot either.
//!
//! It learns what is committed like any follower. So raft-rs lets it campaign only while its membership is the
//! committed one; with an older one it could win beside the true leader.

use super::*;

/// Unapplied entries stay in memory. With more bytes than these a witness tries to apply them after all.
const UNAPPLIED_BYTES_MAX: u64 = 256 << 20;
/// A witness waits so many times longer for an election, since a leader has to apply.
const PATIENCE: u64 = 4;

impl<M: Machine> Group<M> {
    /// Makes this replica a witness, for as long as it is open.
    pub(crate) fn become_witness(&mut self) {
        planted!(WitnessApplies, return);
        self.is_witness = true;
    }

    /// Whether this is a witness that leaves its committed entries unapplied. The source of a recovery has to try.
    /// So has a leader, once a majority has its log: then another replica can be elected if this node ends.
    #[inline]
    pub(super) fn withholds_entries(&self) -> bool {
        planted!(WitnessServesReads if self.reads.len() > 0, return false);
        let must_try = || self.has_left || self.leads() && self.raft.commit_to_current_term();
        self.is_witness && !must_try() && self.raft.store().bytes() <= UNAPPLIED_BYTES_MAX
    }

    /// Whether a witness leaves this tick out. It counts up to the time after which it votes, and slowly from there.
    pub(super) fn lets_others_campaign(&self) -> bool {
        let is_due = || !self.leads() && self.raft.election_elapsed >= self.config.election_ticks;
        self.is_witness && is_due() && !self.ticks.is_multiple_of(PATIENCE)
    }
}
