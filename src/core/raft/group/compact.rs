//! Log compaction, which removes applied entries that no follower needs any longer.

use super::*;

/// The factor by which a leader raises the usual limits on its raft log, in entries and in bytes, while lagging
/// followers still need the entries.
const LEADER_LOG_LIMIT_MULTIPLIER: u64 = 4;
/// The minimum number of applied entries to retain when the log is over its byte limit.
const RETAINED_ENTRIES_MIN: u64 = 4;
/// The number of election timeouts that a follower has after a snapshot to fetch the entries written in the meantime.
const CATCH_UP_ELECTION_TIMEOUTS: u64 = 10;

impl<M: Machine> Group<M> {
    /// Compacts the raft log by removing entries that were applied in an earlier write batch. A leader retains those
    /// that a follower still needs, up to a limit. Returns whether the apply state changed and must be written.
    pub(super) fn compact(&mut self, applied_in_view: u64, batch: &mut Batch) -> bool {
        let budget = std::mem::replace(&mut self.log_bytes_max, u64::MAX);
        let retention_index = self.snapshot_retention_index();
        let log = self.raft.store();
        if !self.apply_state.is_initialised()
            || retention_index.is_some_and(|retention_index| retention_index <= log.truncated_index())
        {
            return false;
        }
        let applied = applied_in_view.min(self.apply_state.applied);
        let mut to = self.compaction_limit(applied, 1);
        if self.is_leader() {
            // A leader keeps more of its log than a follower, so that lagging followers do not need a snapshot.
            // `window` is the index at which this longer retention begins. The leader keeps the entries that a follower
            // lacks if that follower has reached `window` or is catching up. Any other follower gets a snapshot.
            //
            // A match index below the start of the log may simply be out of date, so treat such a follower as if it had
            // all compacted entries.
            let window = self.compaction_limit(applied, LEADER_LOG_LIMIT_MULTIPLIER);
            let is_waited_for = |(id, progress): &(&u64, &raft::Progress)| {
                progress.matched.max(log.truncated_index()) >= window || self.is_catching_up(**id, progress)
            };
            let waited_for = self.raft.prs().iter().filter(is_waited_for).map(|(_, progress)| progress.matched);
            to = waited_for.chain(retention_index).fold(to, u64::min);
        }
        if log.bytes() > budget {
            // This log exceeds its share of the store's budget for raft logs. Truncate it to fit, even if a lagging
            // follower still needs the entries. That follower gets a snapshot instead.
            to = to.max(log.truncation_index_for(budget).min(applied).min(retention_index.unwrap_or(u64::MAX)));
        }
        let keep = self.config.compact_threshold.max(1);
        let is_long = log.bytes() > self.config.compact_bytes.min(budget);
        let is_due = to >= log.truncated_index() + if is_long { 1 } else { keep };
        // Truncating the log requires writing the replica's apply state. A ready cycle that applies entries writes that
        // state anyway, so in such a cycle it is cheap to remove even a single entry that no replica needs.
        let unneeded = self
            .fully_replicated_index()
            .min(applied)
            .min(self.apply_state.applied.saturating_sub(self.config.replicated_entries_to_keep));
        let is_cheap = self.apply_state.applied > applied_in_view && unneeded > log.truncated_index();
        let Some(to) = is_due.then_some(to).max(is_cheap.then_some(unneeded)) else { return false };
        self.raft.mut_store().truncate(to, batch);
        self.apply_state.truncated_index = to;
        self.apply_state.truncated_term =
            raft::Storage::term(self.raft.store(), to).expect("the truncation point has a term");
        true
    }

    /// Returns the total size of the entries in the log, in bytes.
    pub(crate) fn log_bytes(&self) -> u64 {
        self.raft.store().bytes()
    }

    /// Makes the next call of [`Self::ready`] remove applied entries until the log is at most `bytes` long.
    pub(crate) fn request_compaction_to_size(&mut self, bytes: u64) {
        self.log_bytes_max = bytes;
    }

    pub(super) fn is_compaction_requested(&self) -> bool {
        self.log_bytes_max != u64::MAX
    }

    /// Returns the highest index that every replica has persisted. A follower learns it from the leader's last append.
    pub(super) fn fully_replicated_index(&self) -> u64 {
        if !self.is_leader() {
            return self.fully_replicated_index;
        }
        self.raft.prs().iter().map(|(_, progress)| progress.matched).min().unwrap_or(0)
    }

    /// Returns the highest index up to which the log may be compacted. The log retains some entries before `applied`,
    /// up to a configured count and a configured size. Both limits are multiplied by `retention_factor`.
    pub(super) fn compaction_limit(&self, applied: u64, retention_factor: u64) -> u64 {
        let GroupConfig { compact_threshold, compact_bytes, .. } = self.config;
        let by_bytes = self
            .raft
            .store()
            .truncation_index_for(retention_factor * compact_bytes)
            .min(applied.saturating_sub(retention_factor * RETAINED_ENTRIES_MIN));
        applied.saturating_sub(retention_factor * compact_threshold).max(by_bytes)
    }

    /// On a leader: returns the index beyond which the log must not be compacted, because a follower is receiving a
    /// snapshot or catching up after one. Compacting further would force that follower to take another snapshot.
    fn snapshot_retention_index(&mut self) -> Option<u64> {
        if !self.is_leader() {
            self.peers.stop_retaining_log();
            return None;
        }
        let until = self.ticks + CATCH_UP_ELECTION_TIMEOUTS * self.config.election_ticks as u64;
        // Do not retain log entries for a follower that needs an entry at or below `truncated`. That entry is already
        // compacted, so the follower needs another raft snapshot anyway.
        let truncated = self.raft.store().truncated_index();
        let mut retention_index = None;
        for (id, progress) in self.raft.prs().iter() {
            let from = if progress.state == raft::ProgressState::Snapshot {
                self.peers.retain_log_until(*id, until);
                Some(progress.pending_snapshot)
            } else {
                let is_recovering = self.peers.is_log_retained_for(*id, self.ticks);
                let is_reachable = progress.matched >= truncated && !self.is_peer_unresponsive(*id);
                (is_recovering && is_reachable).then_some(progress.matched)
            };
            retention_index = retention_index.into_iter().chain(from).min();
        }
        retention_index
    }
}
