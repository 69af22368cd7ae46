//! A *witness* is a replica that votes and appends entries but does not apply them, because applying would hit a
//! corrupt page and make its node exit. This keeps the shard's quorum alive while other replicas are rebuilt. A witness
//! neither serves reads nor installs snapshots.
//!
//! A witness that campaigned with a stale membership could win an election alongside the real leader. raft-rs prevents
//! this: the witness learns the commit index like any follower, and may not campaign while a committed membership
//! change is unapplied.

use super::*;

/// The log size in bytes above which a witness applies its entries despite the risk of hitting a corrupt page, because
/// unapplied entries stay in memory.
const WITNESS_LOG_BYTES_MAX: u64 = 256 << 20;
/// The factor by which a witness (a replica that votes and appends, but does not apply entries) slows its election
/// timer. Other replicas should win, because a leader has to apply entries.
const WITNESS_ELECTION_TIMEOUT_FACTOR: u64 = 4;

impl<M: Machine> Group<M> {
    /// Makes this replica a witness, which votes and appends but does not apply, until it is reopened.
    pub(crate) fn become_witness(&mut self) {
        planted!(WitnessApplies, return);
        self.is_witness = true;
    }

    /// Returns whether this replica is a witness that must leave its committed entries unapplied for now, because
    /// applying them could hit a corrupt page. A witness still takes the risk of applying entries in three cases:
    /// - during a recovery from quorum loss;
    /// - once its log has grown too large;
    /// - as the leader, once a quorum has its log. If the corrupt page then makes this node exit, another replica can
    ///   be elected.
    #[inline]
    pub(super) fn witness_skips_apply(&self) -> bool {
        planted!(WitnessServesReads if self.pending_reads.len() > 0, return false);
        let must_try = || self.has_left_group || self.is_leader() && self.raft.commit_to_current_term();
        self.is_witness && !must_try() && self.raft.store().bytes() <= WITNESS_LOG_BYTES_MAX
    }

    /// Returns whether this replica skips the tick because it is a witness, so that other replicas campaign first. A
    /// witness skips no tick for the first election timeout, because it may grant votes only after that. From then on
    /// it skips most ticks, which delays its own campaign.
    pub(super) fn witness_skips_tick(&self) -> bool {
        let is_due = || !self.is_leader() && self.raft.election_elapsed >= self.config.election_ticks;
        self.is_witness && is_due() && !self.ticks.is_multiple_of(WITNESS_ELECTION_TIMEOUT_FACTOR)
    }
}
