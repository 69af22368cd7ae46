//! A node's cached state of a keyspace, as plain data: the keyspace's metadata row (the *head*), and the recent rows of
//! its event log.
//!
//! Invariant: the cached head never goes back to an earlier commit, unless the keyspace's contents were replaced, which
//! starts a new generation, or a recovery of the cluster has lost commits (asserted).

use std::{sync::Arc, time::Duration};

use matrixkv_base::{invariant::invariant, types::Instant};

use super::{
    applied_history::AppliedRevisionHistory,
    batch::LogBatch,
    log::{HistoryCache, KeyspaceCacheLimits, LogTail},
    overlay::OverlayCache,
};
use crate::format::rows::Head;

/// How long the cache of older log rows is kept after its last use.
const HISTORY_CACHE_IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// The cached head (metadata row) of a keyspace, and the caches that depend on it.
#[derive(Default)]
pub(super) struct CachedKeyspaceState {
    /// The latest value of the keyspace's head (metadata) row that this node has seen, or `None` before the first read.
    head_row: Option<Head>,
    pub log_tail: LogTail,
    /// The keyspace's recent applied revisions, with the times at which this node saw them. They determine how stale a
    /// read from the local replica may be.
    pub applied_history: AppliedRevisionHistory,
    pub history: HistoryCache,
    pub revision_overlays: OverlayCache,
    /// The time at which this node last read or committed the keyspace's head (metadata) row.
    head_confirmed_at: Instant,
    /// The time of the first attempt to read the head since the last successful one. `None` if no attempt has begun
    /// since.
    head_read_pending_since: Option<Instant>,
}

/// How a newly read head (the keyspace's metadata row) relates to the cached one.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum CommitHistoryContinuity {
    /// The newly read head belongs to the same commit history as the cached one, though it may be older.
    SameHistory,
    /// The newly read head does not continue the cached commit history, because an admin tool or a recovery has
    /// replaced that history. Also used for the first head that the node reads.
    NewHistory,
    /// The keyspace's contents were replaced while its head (metadata) row was being read, so the row that was read
    /// must be ignored.
    ReplacedDuringRead,
}

impl CachedKeyspaceState {
    pub fn new(now: Instant) -> CachedKeyspaceState {
        CachedKeyspaceState { head_confirmed_at: now, ..CachedKeyspaceState::default() }
    }

    pub fn head_row(&self) -> Option<&Head> {
        self.head_row.as_ref()
    }

    pub fn head_confirmed_at(&self) -> Instant {
        self.head_confirmed_at
    }

    fn mark_up_to_date(&mut self, now: Instant) {
        self.head_confirmed_at = now;
        self.head_read_pending_since = None;
    }

    /// Records that a read of the head (the keyspace's metadata row) is starting.
    pub fn record_head_row_read_start(&mut self, now: Instant) {
        self.head_read_pending_since.get_or_insert(now);
    }

    /// Returns how long this node has been trying to read the head (the keyspace's metadata row) without success.
    pub fn head_row_unreadable_for(&self, now: Instant) -> Duration {
        self.head_read_pending_since.map_or(Duration::ZERO, |started_at| now.since(started_at))
    }

    /// Returns whether the cached rows belong to the same generation of the keyspace as `head`. The generation changes
    /// when an admin tool replaces the keyspace's contents.
    pub fn has_same_keyspace_generation(&self, head: &Head) -> bool {
        self.head_row().is_some_and(|cached| cached.generation == head.generation)
    }

    /// Determines whether a newly read `head` continues the cached history, starts a new one, or is outdated. `before`
    /// is the head that was cached when the read of `head` began.
    pub fn compare_commit_history(&self, before: Option<&Head>, head: &Head) -> CommitHistoryContinuity {
        let generation = |head: Option<&Head>| head.map(|head| head.generation);
        if generation(self.head_row()) != generation(before) {
            return CommitHistoryContinuity::ReplacedDuringRead;
        }
        let follows =
            before.is_some_and(|before| before.generation == head.generation && before.commits <= head.commits);
        // The commit count alone does not prove that `head` continues the cached history. A recovery from quorum loss
        // can lose commits, and new commits may have made up the count before an idle node reads the head again. So
        // also check that the revision and the commit count agree with the cached ones. Otherwise the node's watch
        // subscriptions would stay at a revision beyond the keyspace's, and its watch streams would spin instead of
        // sleeping.
        if follows && !self.head_row().is_some_and(|cached| cached.has_diverged_from(head)) {
            CommitHistoryContinuity::SameHistory
        } else {
            CommitHistoryContinuity::NewHistory
        }
    }

    /// Discards all cached state, and starts over from `head`, a newly read metadata row of the keyspace that does not
    /// continue the cached commit history.
    pub fn reset(&mut self, head: &Head, now: Instant) {
        self.head_row = Some(head.clone());
        self.log_tail = LogTail::starting_after(head.applied);
        self.applied_history = AppliedRevisionHistory::default();
        self.applied_history.record_applied_revision(head.applied, self.log_tail.start_revision(), now);
        self.clear_history();
        self.mark_up_to_date(now);
    }

    /// Updates the cache with a head (the keyspace's metadata row) from the same commit history, and with the log rows
    /// that were read with it.
    pub fn update_from_head_and_log(
        &mut self,
        head: &Head,
        batches: Vec<Arc<LogBatch>>,
        limits: KeyspaceCacheLimits,
        now: Instant,
    ) {
        let cached = self.head_row.as_mut().expect("the first head is stored by reset, before any advance");
        if cached.commits < head.commits {
            invariant!(cached.revision <= head.revision, "the keyspace's revision decreased from {}", cached.revision);
            *cached = head.clone();
        }
        batches.into_iter().for_each(|batch| self.log_tail.push(batch, limits));
        // Events up to the applied revision have already been written to the per-key rows, so reads of the latest
        // revision do not need them from the event log. If the cached tail of that log ends before the applied
        // revision, replace it with an empty one that starts after that revision.
        if self.log_tail.last_revision < head.applied {
            self.log_tail = LogTail::starting_after(head.applied);
        }
        self.applied_history.record_applied_revision(cached.applied, self.log_tail.start_revision(), now);
        self.mark_up_to_date(now);
    }

    /// Frees the cache of older log rows if no reader has used it recently.
    pub fn evict_unused_history(&mut self, now: Instant) {
        if now.since(self.history.used_at) > HISTORY_CACHE_IDLE_TIMEOUT {
            self.clear_history();
        }
    }

    fn clear_history(&mut self) {
        self.history.clear();
        self.revision_overlays = OverlayCache::default();
    }
}
