//! Applies shard merges, which take three commands. `Freeze` stops the right shard from serving. `Absorb` carries its
//! state machine and rows into the left shard's log. `ConfirmMerge` records that all members of the left shard have
//! applied the `Absorb`. A merge is never rolled back.
//!
//! Invariants:
//! - a frozen shard changes only its membership and its clock, so every copy of its rows is final;
//! - a shard is absorbed only once, even if `Absorb` is duplicated or delayed;
//! - no counter of either shard decreases, and no TTL is shortened.

use super::{
    ApplySideEffect, KvMachine, Reply, Row, ShardStats, VersionedValue, kv::RowSummary, removals::RecentKeyRemovals,
};
use crate::{
    engine::{Batch, EngineError},
    probe::probe,
    types::{Epoch, RowChangeCause, Shard},
    wire::{FrozenShard, RangeReply},
};

impl KvMachine {
    /// Decodes the state machine of a shard that is frozen for a merge. Returns `None` unless the rows in `frozen` lie
    /// within that shard's key range, and match the checksums in its state machine.
    pub(crate) fn from_frozen(frozen: &FrozenShard) -> Option<KvMachine> {
        let machine = KvMachine::decode(&frozen.encoded_state_machine).ok()?;
        let stats = frozen
            .rows
            .iter()
            .fold(ShardStats::default(), |stats, (key, row)| stats.plus(ShardStats::from_row(key, row)));
        let are_in_range = frozen.rows.iter().all(|(key, _)| machine.shard.range.contains(key));
        let do_sessions_match = machine.session_summary.matches_table(&machine.packed_sessions);
        let do_results_match = machine.stored_results_summary.matches_table(&machine.stored_results_in_transfer);
        (machine.is_frozen() && are_in_range && do_sessions_match && do_results_match && stats == machine.stats)
            .then_some(machine)
    }

    /// Applies `Freeze`, the first step of a merge. The command is a no-op if the rows have changed since the proposer
    /// measured them, because the merge must carry all of them in one log entry.
    pub(super) fn freeze(&mut self, epoch_version: u64, stats: ShardStats) -> Reply {
        if epoch_version != self.shard.epoch.version || stats != self.stats || self.has_deleted_ranges() {
            return Reply::StaleEpoch(self.shard.clone());
        }
        if !std::mem::replace(&mut self.merge_and_tombstone_state_mut().is_frozen, true) {
            self.events.push(ApplySideEffect::Frozen(self.shard.clone()));
        }
        Reply::Done
    }

    /// Returns whether this shard's state proves that it has absorbed its former right neighbour `right` in a merge. A
    /// result of true is reliable on any replica, however far that replica lags.
    pub(crate) fn has_absorbed(&self, right: &Shard) -> bool {
        // If this shard's current right neighbour starts at the same key as `right` but has a higher id, then `right`
        // was merged into this shard, and the same keys were later split off again.
        let is_split_again = self.shard.range.end == right.range.start
            && self.merge_and_tombstone_state.as_ref().is_some_and(|state| state.right_neighbour > right.id);
        self.shard.epoch.version > right.epoch.version
            && (self.shard.range.contains(&right.range.start) || is_split_again)
    }

    /// Returns the response for a right neighbour that was merged into this shard and asks whether the merge is
    /// confirmed. A merge is confirmed once all members of this shard have applied it. Until then, the neighbour keeps
    /// its replicas.
    pub(crate) fn merge_status_response(&self) -> RangeReply {
        if self.has_unconfirmed_merge() { RangeReply::MergeUnconfirmed } else { RangeReply::Done }
    }

    /// Returns whether an `Absorb` command would merge `right` into this shard in the current state.
    pub(super) fn can_absorb_right_neighbour(&self, right: &Shard) -> bool {
        let is_next = self.shard.range.end == right.range.start && !right.range.start.is_empty();
        is_next && !self.is_frozen() && !self.has_absorbed(right)
    }

    /// Applies `Absorb`, which merges the `frozen` right neighbour into this shard. `time` is this shard's time at
    /// proposal. The store has already ensured that no other local replica owns the neighbour's key range.
    pub(super) fn absorb(&mut self, frozen: FrozenShard, time: u64, batch: &mut Batch) -> Result<Reply, EngineError> {
        let right = KvMachine::decode(&frozen.encoded_state_machine)?;
        if !self.can_absorb_right_neighbour(&right.shard) {
            // This `Absorb` cannot be applied, so check whether the merge has already happened. It has if this shard
            // contains the first key of `right`. `has_absorbed` alone cannot tell, because it also compares epoch
            // versions, and so returns false if `right` was recreated with a higher version after a quorum loss.
            let has_key = self.shard.range.contains(&right.shard.range.start);
            let is_done = !self.is_frozen() && (has_key || self.has_absorbed(&right.shard));
            return Ok(if is_done {
                Reply::RangeOpResult(self.merge_status_response())
            } else {
                Reply::StaleEpoch(self.shard.clone())
            });
        }
        probe!(
            SplitsAndMerges,
            right.shard_time_millis > 0 && !frozen.rows.is_empty(),
            "a shard with rows and a time is merged"
        );
        self.advance_time(time);
        let own = self.shard.epoch;
        let other = right.shard.epoch;
        self.shard.epoch =
            Epoch { conf_ver: own.conf_ver.max(other.conf_ver), version: own.version.max(other.version) + 1 };
        self.shard.range.end.clone_from(&right.shard.range.end);
        self.revision = self.revision.max(right.revision);
        self.fenced_txn_number_max = self.fenced_txn_number_max.max(right.fenced_txn_number_max);
        (self.recent_key_removals, self.prepared_split) =
            (RecentKeyRemovals::starting_after_revision(self.revision), None);
        self.recent_commits.mark_untracked_up_to(right.revision);
        let state = self.merge_and_tombstone_state_mut();
        state.has_unconfirmed_merge = true;
        state.right_neighbour =
            right.merge_and_tombstone_state.as_ref().map(|state| state.right_neighbour).unwrap_or_default();
        self.stats = self.stats.plus(right.stats);
        self.absorb_clock(&right);
        let old_service_time = right.time_excluding_outages();
        let service_time = self.time_excluding_outages();
        self.session_summary.import_merged_shard_sessions(
            self.shard.id,
            right.session_summary,
            right.packed_sessions,
            service_time,
            batch,
        )?;
        self.stored_results_summary.import_merged_shard_results(
            self.shard.id,
            right.stored_results_in_transfer,
            (old_service_time, service_time),
            batch,
        )?;
        for (key, bytes) in frozen.rows {
            let mut row = Row::decode(&bytes)?;
            probe!(SplitsAndMerges, row.lock.is_some(), "a merge carries a hold");
            let before = RowSummary::new(&key, Some(&bytes), row.content.as_ref());
            if let Some(VersionedValue { expiry: Some(expiry), .. }) = &mut row.content {
                *expiry = expiry.saturating_add(self.shard_time_millis).saturating_sub(right.shard_time_millis);
            }
            row.recent_writes.map_expiries(|until| until.saturating_add(service_time).saturating_sub(old_service_time));
            self.replace_row(key, before, &row, RowChangeCause::Merge, batch);
        }
        self.events.push(ApplySideEffect::AbsorbedRightNeighbour {
            left: self.shard.clone(),
            right: right.shard,
            revision: right.revision,
        });
        Ok(Reply::RangeOpResult(self.merge_status_response()))
    }

    /// Applies `ConfirmMerge`: records that all members have applied the merge that produced `epoch_version`.
    pub(super) fn confirm_merge(&mut self, epoch_version: u64) -> Reply {
        if epoch_version == self.shard.epoch.version {
            self.merge_and_tombstone_state_mut().has_unconfirmed_merge = false;
        }
        Reply::Done
    }
}
