//! Tracks which part of a keyspace's event log is committed but not yet copied to the per-key rows, and which part may
//! be deleted after a compaction.

use std::{
    collections::VecDeque,
    sync::{Mutex, MutexGuard},
};

use tokio::sync::Notify;

use crate::{
    format::rows::Head,
    mvcc::{KeyspaceCache, LogBatch},
};

/// The state through which a sequencer (the task that orders a keyspace's writes), the task that applies its log, and
/// the task that trims the log coordinate.
pub(crate) struct ApplyProgress {
    state: Mutex<ApplyProgressState>,
    /// Notified after each commit.
    commit_notifier: Notify,
    /// Notified when the backlog is large enough that the log applier should start immediately.
    large_backlog_notifier: Notify,
    /// Notified when there are obsolete rows in the keyspace's event log, to wake the background task that deletes
    /// them.
    trim_notifier: Notify,
    /// The size in bytes of the committed but unapplied log at which client writes must wait. It is half the size of
    /// the node's cache of recent commits, so that the unapplied commits normally stay cached.
    apply_backlog_bytes_max: usize,
    log_part_bytes_max: usize,
}

/// The mutable part of an [`ApplyProgress`], which tracks how far a keyspace's log has been committed, applied and
/// trimmed.
struct ApplyProgressState {
    /// The last committed head (the keyspace's metadata row).
    committed_head_row: Head,
    applied_revision: i64,
    /// The last revision and the size in bytes of each commit that is not applied yet.
    unapplied_commits: VecDeque<(i64, usize)>,
    apply_backlog_bytes: usize,
    /// The revision before which the keyspace's event log has been trimmed.
    log_trimmed_to_revision: i64,
    /// The failed commit attempts that have left rows behind. A large commit writes some of its events to [part
    /// rows](crate::format::rows::LogRow::parts) beforehand. If it fails, the event log can never refer to those rows,
    /// so they must be removed.
    failed_commits_to_clean: Vec<FailedCommitAttempts>,
}

impl ApplyProgressState {
    fn add_unapplied_commit(&mut self, revision: i64, bytes: usize) {
        self.unapplied_commits.push_back((revision, bytes));
        self.apply_backlog_bytes += bytes;
    }

    fn next_trim_revision(&self) -> Option<i64> {
        // Trim the log only up to the applied revision in the committed head row, not the newer one in memory. Other
        // nodes, and a new sequencer after a failover, replay the log from the committed revision.
        Some(self.committed_head_row.compacted.min(self.committed_head_row.applied))
            .filter(|bound| *bound > self.log_trimmed_to_revision)
    }
}

/// Identifies failed commit attempts whose leftover rows must be deleted. Each attempt is identified by the revision
/// and the commit count in the keyspace's metadata row when it began. This covers the attempts with the revision
/// `base_revision` and a count below `commit_count_upper_bound`.
#[derive(Clone, Copy)]
pub(super) struct FailedCommitAttempts {
    pub base_revision: i64,
    pub commit_count_upper_bound: u64,
}

impl ApplyProgress {
    /// Creates the progress tracker for a new sequencer (the task that orders a keyspace's writes) from `head`, the
    /// keyspace's metadata row. Reads the part of the keyspace's log that is committed but not yet applied, in order to
    /// measure its size.
    pub async fn from_head_row(cache: &KeyspaceCache, head: &Head) -> ApplyProgress {
        let state = ApplyProgressState {
            committed_head_row: head.clone(),
            applied_revision: head.applied,
            unapplied_commits: VecDeque::new(),
            apply_backlog_bytes: 0,
            log_trimmed_to_revision: 1,
            failed_commits_to_clean: Vec::new(),
        };
        let progress = ApplyProgress {
            state: Mutex::new(state),
            commit_notifier: Notify::new(),
            large_backlog_notifier: Notify::new(),
            trim_notifier: Notify::new(),
            apply_backlog_bytes_max: cache.log_tail_cache_bytes().div_ceil(2).max(1),
            log_part_bytes_max: cache.limits().row_and_page_bytes_max,
        };
        let mut done = head.applied;
        while done < head.revision
            && !progress.is_apply_backlog_full()
            && let Ok(batches) = cache.read_log(done, head).await
        {
            for batch in batches.iter().take_while(|batch| batch.row.after < head.revision) {
                done = batch.row.last;
                progress.lock().add_unapplied_commit(done, progress.backlog_bytes_of(batch));
            }
        }
        if done < head.revision {
            // The remaining unapplied commits were not read from the log, so their size is unknown. Assume that they
            // reach the limit on unapplied bytes, which makes new writes wait until they have been applied.
            progress.lock().add_unapplied_commit(head.revision, progress.apply_backlog_bytes_max);
        }
        progress
    }

    /// Returns how many bytes `batch` adds to the backlog of unapplied log rows. A large commit stores its events in
    /// additional rows (`parts`). Those take no room in the log cache, so they count for at most half of the backlog
    /// limit. One commit of any size therefore does not block writes, but two large ones do.
    fn backlog_bytes_of(&self, batch: &LogBatch) -> usize {
        batch.bytes + (batch.row.parts.len() * self.log_part_bytes_max).min(self.apply_backlog_bytes_max / 2)
    }

    fn lock(&self) -> MutexGuard<'_, ApplyProgressState> {
        self.state.lock().expect("lock poisoned")
    }

    pub fn applied_revision(&self) -> i64 {
        self.lock().applied_revision
    }

    /// Returns the number of log bytes that the log applier processes in one pass.
    pub fn log_bytes_per_apply_pass(&self) -> usize {
        self.apply_backlog_bytes_max / 2
    }

    /// Returns the revision up to which the background applier should next copy committed events from the keyspace's
    /// log to the per-key rows. The target is chosen by size, but always covers at least one commit.
    pub fn next_apply_target_revision(&self) -> i64 {
        let state = self.lock();
        let mut bytes = 0;
        let last = state.unapplied_commits.iter().find(|(_, more)| {
            bytes += more;
            bytes >= self.log_bytes_per_apply_pass()
        });
        last.map_or(state.committed_head_row.revision, |(revision, _)| *revision)
    }

    /// Returns whether the log applier lags so far behind that writes must wait.
    pub fn is_apply_backlog_full(&self) -> bool {
        self.lock().apply_backlog_bytes >= self.apply_backlog_bytes_max
    }

    /// Records a commit, and wakes the tasks that apply and trim the log as needed.
    pub fn record_commit(&self, head: &Head, batch: Option<&LogBatch>) {
        let mut state = self.lock();
        state.committed_head_row = head.clone();
        if let Some(batch) = batch {
            state.add_unapplied_commit(head.revision, self.backlog_bytes_of(batch));
        }
        if state.apply_backlog_bytes >= self.apply_backlog_bytes_max / 4 {
            self.large_backlog_notifier.notify_one();
        }
        if state.next_trim_revision().is_some() {
            self.trim_notifier.notify_one();
        }
        self.commit_notifier.notify_one();
    }

    /// Schedules the removal of the [part rows](crate::format::rows::LogRow::parts) that failed commits have left
    /// behind. A large commit stores events in such rows before it commits. `head` is the keyspace's metadata row, as
    /// committed after the failures. It still has the revision on which those commits were based, which proves that
    /// none of them succeeded.
    pub fn schedule_failed_commit_cleanup(&self, head: &Head) {
        self.lock()
            .failed_commits_to_clean
            .push(FailedCommitAttempts { base_revision: head.revision, commit_count_upper_bound: head.commits });
        self.trim_notifier.notify_one();
    }

    /// Returns the oldest failed commit attempts whose leftover [part rows](crate::format::rows::LogRow::parts) still
    /// have to be deleted. A large commit writes its events to such rows before it commits.
    pub fn oldest_failed_commit_attempts(&self) -> Option<FailedCommitAttempts> {
        self.lock().failed_commits_to_clean.first().copied()
    }

    pub fn remove_oldest_failed_commit_attempts(&self) {
        self.lock().failed_commits_to_clean.remove(0);
    }

    /// Returns the revision before which the log has been removed.
    pub fn trimmed_revision(&self) -> i64 {
        self.lock().log_trimmed_to_revision
    }

    /// Returns the revision before which the log may be trimmed, or `None` if there is nothing new to trim.
    pub fn next_log_trim_revision(&self) -> Option<i64> {
        self.lock().next_trim_revision()
    }

    pub fn record_trimmed_revision(&self, bound: i64) {
        self.lock().log_trimmed_to_revision = bound;
    }

    /// Resolves when more of the log may be trimmed, or when a failed commit attempt may have left rows to remove.
    pub async fn wait_for_rows_to_trim(&self) {
        self.trim_notifier.notified().await;
    }

    /// Returns the last committed head (the keyspace's metadata row).
    pub fn committed_head_row(&self) -> Head {
        self.lock().committed_head_row.clone()
    }

    /// Resolves after the next commit of the keyspace's sequencer (the task that orders its writes) has been recorded.
    pub async fn wait_for_next_commit(&self) {
        self.commit_notifier.notified().await;
    }

    /// Resolves when so many committed events are unapplied that the task which writes them to the per-key rows should
    /// run now, instead of waiting for more commits.
    pub async fn wait_for_large_backlog(&self) {
        self.large_backlog_notifier.notified().await;
    }

    /// Records that all events up to the revision `applied` have been written to the per-key rows.
    pub fn advance(&self, applied: i64) {
        let mut state = self.lock();
        assert!(
            (state.applied_revision..=state.committed_head_row.revision).contains(&applied),
            "the applied revision must neither decrease nor exceed the latest revision"
        );
        state.applied_revision = applied;
        while let Some((_, bytes)) = state.unapplied_commits.pop_front_if(|(last, _)| *last <= applied) {
            state.apply_backlog_bytes -= bytes;
        }
    }
}
