//! Handles Prophet's commands to recover shards from quorum loss when a store does not execute them.
//!
//! A store rejects such a command if it covers keys of a shard that has a leader. Once Prophet learns of that shard, it
//! stops sending the command, and plans the recovery again after one round of its search for shards without a quorum.
//! Any command that stays pending for a whole round is reported to the administrator.

use std::collections::BTreeSet;

use super::round::{RecoveryRound, WithheldRecovery};
use crate::{
    prophet::Prophet,
    types::{KeyRange, Shard},
    wire::ShardRecoveryCommand,
};

impl Prophet {
    /// Returns the pending recoveries from quorum loss that must not be sent to their stores, because they would
    /// recreate a shard on top of a live one: their range covers the first key of another shard whose leader has sent a
    /// heartbeat.
    pub(super) fn withheld_recoveries(&self) -> Vec<WithheldRecovery> {
        let starts: BTreeSet<_> =
            self.leader_state.view().shards.values().map(|heartbeat| &heartbeat.route.shard.range.start).collect();
        let trim = |target: &Shard| {
            let KeyRange { start, end } = &target.range;
            let next = starts.range::<&Vec<u8>, _>(start..).copied().find(|next| *next != start);
            let end = next.filter(|next| target.range.contains(next)).unwrap_or(end);
            Shard { range: KeyRange { start: start.clone(), end: end.clone() }, ..target.clone() }
        };
        self.pending_recoveries()
            .map(|command| WithheldRecovery {
                command: command.clone(),
                trimmed_shards: command.new_shards.iter().map(trim).collect(),
            })
            .filter(|WithheldRecovery { command, trimmed_shards }| command.new_shards != *trimmed_shards)
            .collect()
    }

    /// Returns the shards whose recovery from quorum loss must be planned again, because the first plan covered keys
    /// that a split had already moved to another shard, which has a leader. Each returned shard is trimmed to exclude
    /// those keys.
    pub(super) fn shards_to_replan(&self, round: &RecoveryRound) -> Vec<Shard> {
        let unexecuted = round.withheld.iter().filter(|withheld| self.is_recovery_unexecuted(&withheld.command, round));
        unexecuted
            .flat_map(|withheld| &withheld.trimmed_shards)
            .filter(|shard| !self.is_recovery_superseded(shard))
            .cloned()
            .collect()
    }

    /// Whether the heartbeat of the store that should execute `command` shows that it has not done so. Only a heartbeat
    /// from the second half of the time since `round` began counts, because the command may still have been on its way
    /// to the store at the start.
    fn is_recovery_unexecuted(&self, command: &ShardRecoveryCommand, round: &RecoveryRound) -> bool {
        let report = self.leader_state.view().stores.get(&command.new_shards[0].peers[0].store);
        report
            .filter(|report| self.now.since(report.last_heartbeat_at) < self.now.since(round.started_at) / 2)
            .is_some_and(|report| {
                let has_source = report
                    .leaderless_replicas
                    .iter()
                    .chain(&report.orphaned_ranges)
                    .any(|replica| replica.replica == command.replica);
                has_source || command.replica.is_none() && report.shards_without_data.contains(&command.shard)
            })
    }

    /// Returns whether Prophet has since decided on a newer recovery from quorum loss for the shard, which replaces the
    /// recovery that would create `target`.
    pub(super) fn is_recovery_superseded(&self, target: &Shard) -> bool {
        let known = self.cluster_metadata().and_then(|meta| meta.shards().get(&target.id));
        known.is_some_and(|known| known.epoch.quorum_loss_count() > target.epoch.quorum_loss_count())
    }

    /// Reports to the administrator each shard whose recovery from quorum loss was already pending when `round` began,
    /// and has still not been executed by its store.
    pub(super) fn report_stalled_recoveries(&mut self, round: &RecoveryRound) {
        for target in &round.pending_targets {
            let shard = target.id;
            let store = target.peers[0].store;
            if self.is_recovered(target) || self.is_recovery_superseded(target) || self.is_store_lost_or_removed(store)
            {
                continue;
            }
            let reason = format!(
                "its majority is lost, and {} has not carried out the recovery; start that node, or look into its log",
                self.store_name(store)
            );
            if self.leader_state.view_mut().blocked_repairs.insert(shard, reason.clone()).as_ref() != Some(&reason) {
                self.record_decision(format!("{shard} waits: {reason}"));
            }
        }
    }
}
