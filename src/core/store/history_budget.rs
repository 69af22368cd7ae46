//! Limits the memory of the [change histories](super::history), which all replicas of a store share. A change in one
//! shard can evict the changes of any other.
//!
//! Invariant: the histories for watches stay within `limits.watch-history-bytes`, and those for a backup within
//! `limits.backup-history-bytes`. The oldest changes are evicted first (asserted).

use std::{collections::VecDeque, time::Duration};

use super::{
    StoreConfig,
    history::{AppendedChanges, ChangeBatchSummary, ChangeHistories, KeyChangeHistory},
    lifecycle::replica::Replicas,
};
use crate::{
    invariant::invariant,
    probe::probe,
    threshold::{Threshold, threshold},
    types::{Instant, ShardId},
};

/// An additional limit, in bytes, on the key changes that a store keeps in memory for a continuous backup. Only
/// simulations lower it. In production, only the configured limit applies.
const BACKUP_HISTORY_BYTES_MAX: Threshold<usize> = threshold!("backup-history-bytes", usize::MAX);
/// The change histories that replicas keep for a continuous backup are dropped when no backup has requested them for
/// this long.
const BACKUP_HISTORY_IDLE_TIMEOUT: Duration = Duration::from_secs(3600);

/// The recorded changes of all shards that count towards one memory limit, oldest first.
#[derive(Clone, Default)]
struct HistoryEvictionQueue {
    items: VecDeque<(ShardId, ChangeBatchSummary)>,
    /// The total size in bytes of the key changes that are listed in this queue. The changes themselves are stored in
    /// the shards' change histories.
    total_change_bytes: usize,
}

impl HistoryEvictionQueue {
    fn push(&mut self, shard: ShardId, summary: ChangeBatchSummary) {
        self.items.push_back((shard, summary));
        self.total_change_bytes += summary.bytes;
    }

    /// Records new changes of `shard`, and evicts the oldest changes of any shard to stay within `bytes_max`. A replica
    /// has separate change histories for watches and for backups, and `history_of` selects the one to evict from.
    fn push_and_evict(
        &mut self,
        shard: ShardId,
        new: ChangeBatchSummary,
        bytes_max: usize,
        replicas: &mut Replicas,
        history_of: fn(&mut ChangeHistories) -> Option<&mut KeyChangeHistory>,
    ) {
        let old_bytes_max = bytes_max.saturating_sub(new.bytes);
        while let Some((owner, old)) = self.items.pop_front_if(|_| self.total_change_bytes > old_bytes_max) {
            probe!(Watches, "a store forgets its oldest changes");
            self.total_change_bytes -= old.bytes;
            if let Some(history) = replicas.get_mut(owner).and_then(|replica| history_of(&mut replica.change_histories))
            {
                history.evict_up_to(old.last_revision);
            }
        }
        // Always keep the newest changes, even if they alone exceed the memory limit. Otherwise a large value would be
        // evicted before any watcher could see it.
        self.push(shard, new);
        invariant!(
            self.total_change_bytes <= bytes_max.max(new.bytes),
            "change histories use {} bytes, above the limit of {bytes_max}",
            self.total_change_bytes
        );
    }

    fn check_invariants(&self) {
        let bytes: usize = self.items.iter().map(|(_, summary)| summary.bytes).sum();
        invariant!(
            bytes == self.total_change_bytes,
            "change histories use {bytes} bytes, but the counter says {}",
            self.total_change_bytes
        );
    }
}

/// The memory accounting for the change histories of all replicas.
#[derive(Default)]
pub struct HistoryBudget {
    watch_eviction_queue: HistoryEvictionQueue,
    /// The order in which key changes are evicted from the histories that replicas keep for a continuous backup. `None`
    /// unless such a backup is active.
    backup_eviction_queue: Option<HistoryEvictionQueue>,
    /// The time of the last request from a continuous backup.
    last_backup_request_at: Instant,
}

impl HistoryBudget {
    /// Returns whether replicas must keep a history for a continuous backup.
    pub fn is_backup_active(&self) -> bool {
        self.backup_eviction_queue.is_some()
    }

    /// Makes each replica record its recent changes for a continuous backup, and restarts the idle timeout of that
    /// recording. When recording starts, it begins with a copy of the changes that the replica has kept for watches.
    /// After a restart of this store, the recorded changes can therefore still reach back to the backup's last
    /// consistent snapshot.
    pub fn retain_backup_history(&mut self, replicas: &mut Replicas, now: Instant) {
        if !self.is_backup_active() {
            for replica in replicas.iter_mut() {
                replica.change_histories.for_backup =
                    replica.change_histories.for_watches.as_ref().map(KeyChangeHistory::without_values);
            }
            // The change histories for the backup start as copies of those for watches, so their eviction queue starts
            // as a copy too. The copied changes have no values, but count against the memory budget at their original
            // size until they are evicted.
            self.backup_eviction_queue = Some(self.watch_eviction_queue.clone());
        }
        self.last_backup_request_at = now;
    }

    /// Drops the lists of recent key changes that the replicas keep for a continuous backup, once no backup has
    /// requested them for [`BACKUP_HISTORY_IDLE_TIMEOUT`].
    pub fn drop_idle_backup_histories(&mut self, replicas: &mut Replicas, now: Instant) {
        if self.is_backup_active() && now.since(self.last_backup_request_at) > BACKUP_HISTORY_IDLE_TIMEOUT {
            self.backup_eviction_queue = None;
            for replica in replicas.iter_mut() {
                replica.change_histories.for_backup = None;
            }
        }
    }

    /// Counts the key changes that `shard` applied in this ready cycle against the memory limits of the change
    /// histories, which are kept for watches and backups. Evicts the oldest changes if a limit is exceeded.
    pub fn charge_appended_changes(
        &mut self,
        shard: ShardId,
        appended: AppendedChanges,
        replicas: &mut Replicas,
        config: &StoreConfig,
    ) {
        if let Some((queue, new)) = self.backup_eviction_queue.as_mut().zip(appended.backup_history) {
            let bytes_max = config.backup_history_bytes_max.min(BACKUP_HISTORY_BYTES_MAX.get());
            queue.push_and_evict(shard, new, bytes_max, replicas, |histories| histories.for_backup.as_mut());
        }
        if let Some(new) = appended.watch_history {
            let bytes_max = config.watch_history_bytes_max;
            self.watch_eviction_queue
                .push_and_evict(shard, new, bytes_max, replicas, |histories| histories.for_watches.as_mut());
        }
    }

    /// Charges the change histories that a split has copied from the parent shard to the new `shard` against the memory
    /// budget. The parent has been charged for the same changes, so they count twice until the parent's entries leave
    /// the eviction queue.
    pub fn charge_split_histories(&mut self, shard: ShardId, inherited: &ChangeHistories) {
        if let Some(summary) = inherited.for_watches.as_ref().and_then(KeyChangeHistory::last_revision_and_size) {
            self.watch_eviction_queue.push(shard, summary);
        }
        if let Some(queue) = &mut self.backup_eviction_queue
            && let Some(summary) = inherited.for_backup.as_ref().and_then(KeyChangeHistory::last_revision_and_size)
        {
            queue.push(shard, summary);
        }
    }

    /// Asserts that the byte counts match the eviction queues, and that each history is consistent.
    pub fn check_invariants(&self, replicas: &Replicas) {
        std::iter::once(&self.watch_eviction_queue)
            .chain(&self.backup_eviction_queue)
            .for_each(HistoryEvictionQueue::check_invariants);
        for replica in replicas.iter() {
            let shard = replica.shard;
            for history in replica.change_histories.for_watches.iter().chain(&replica.change_histories.for_backup) {
                invariant!(
                    replicas.quarantined(shard).is_none(),
                    "{shard}: quarantined replica still has a change history"
                );
                history.check_invariants(shard);
            }
        }
    }
}
