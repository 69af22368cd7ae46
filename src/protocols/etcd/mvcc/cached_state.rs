//! A node's cached state of a keyspace, as plain data: the head and recent log rows.
//!
//! Invariant: within a generation the head never moves backwards, unless a recovery of the cluster has lost commits
//! (asserted).

use std::{sync::Arc, time::Duration};

use matrixkv_base::{invariant::invariant, types::Instant};

use super::{
    applied_history::AppliedHistory,
    batch::LogBatch,
    log::{HistoryCache, LogTail, TailLimits},
    overlay::OverlayCache,
};
use crate::format::rows::Head;

/// How long the cache of older log rows is kept after its last use.
const HISTORY_IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// The cached head of a keyspace, and the caches that depend on it.
#[derive(Default)]
pub(super) struct CachedState {
    /// The latest head seen, or `None` until this node has first read the keyspace's head row.
    head: Option<Head>,
    pub tail: LogTail,
    /// The recent applied revisions, which determine how stale a read from the local replica may be.
    pub applied_history: AppliedHistory,
    pub history: HistoryCache,
    pub overlays: OverlayCache,
    /// The time at which the head was last read or committed.
    confirmed_at: Instant,
    /// The start of the first attempt to read the head since it was last confirmed, if there was one.
    pending_read_since: Option<Instant>,
}

/// How a newly read head relates to the cached one.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Lineage {
    /// The head belongs to the same commit history, though it may be older than the cached one.
    Same,
    /// The head starts a new history, after an admin tool or a recovery, or it is the first head that the node has
    /// read.
    New,
    /// The cached generation changed while the head was being read, so the head must be ignored.
    Outdated,
}

impl CachedState {
    pub fn new(now: Instant) -> CachedState {
        CachedState { confirmed_at: now, ..CachedState::default() }
    }

    pub fn head(&self) -> Option<&Head> {
        self.head.as_ref()
    }

    pub fn confirmed_at(&self) -> Instant {
        self.confirmed_at
    }

    fn confirm(&mut self, now: Instant) {
        self.confirmed_at = now;
        self.pending_read_since = None;
    }

    /// Records that a read of the head is starting.
    pub fn begin_head_read(&mut self, now: Instant) {
        self.pending_read_since.get_or_insert(now);
    }

    /// Returns how long this node has been trying to read the head without success.
    pub fn unreachable_for(&self, now: Instant) -> Duration {
        self.pending_read_since.map_or(Duration::ZERO, |started_at| now.since(started_at))
    }

    /// Returns whether the cached rows belong to the same generation as `head`.
    pub fn has_generation_of(&self, head: &Head) -> bool {
        self.head().is_some_and(|cached| cached.generation == head.generation)
    }

    /// Determines how `head` relates to the cached head. `before` is the head that was cached when the read of `head`
    /// began.
    pub fn lineage(&self, before: Option<&Head>, head: &Head) -> Lineage {
        let generation = |head: Option<&Head>| head.map(|head| head.generation);
        if generation(self.head()) != generation(before) {
            return Lineage::Outdated;
        }
        let follows =
            before.is_some_and(|before| before.generation == head.generation && before.commits <= head.commits);
        // Also check that the revision and the commit count agree with the cached head. A recovery from quorum loss can
        // lose commits, and a node that has been idle since may not see the count drop. Its subscriptions would then
        // stay ahead of its head, and its watch streams could never go to sleep.
        if follows && !self.head().is_some_and(|cached| cached.contradicts(head)) { Lineage::Same } else { Lineage::New }
    }

    /// Discards all cached state and starts over at `head`, which begins a new commit history.
    pub fn reset(&mut self, head: &Head, now: Instant) {
        self.head = Some(head.clone());
        self.tail = LogTail::starting_after(head.applied);
        self.applied_history = AppliedHistory::default();
        self.applied_history.add(head.applied, self.tail.start(), now);
        self.clear_history();
        self.confirm(now);
    }

    /// Updates the cache with a head from the same commit history, and with the log rows that were read with it.
    pub fn advance(&mut self, head: &Head, batches: Vec<Arc<LogBatch>>, size: TailLimits, now: Instant) {
        let cached = self.head.as_mut().expect("the first head has a new lineage");
        if cached.commits < head.commits {
            invariant!(cached.revision <= head.revision, "the head goes back from revision {}", cached.revision);
            *cached = head.clone();
        }
        batches.into_iter().for_each(|batch| self.tail.push(batch, size));
        // Skip ahead if the tail has fallen behind: reads of the latest revision need no log before the applied
        // revision.
        if self.tail.end < head.applied {
            self.tail = LogTail::starting_after(head.applied);
        }
        self.applied_history.add(cached.applied, self.tail.start(), now);
        self.confirm(now);
    }

    /// Frees the cache of older log rows if no reader has used it recently.
    pub fn evict_unused_history(&mut self, now: Instant) {
        if now.since(self.history.used_at) > HISTORY_IDLE_TIMEOUT {
            self.clear_history();
        }
    }

    fn clear_history(&mut self) {
        self.history.clear();
        self.overlays = OverlayCache::default();
    }
}
