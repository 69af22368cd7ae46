//! The state that a Prophet member has only while it is the leader. The state is rebuilt on each election, so nothing
//! stale survives from an earlier term.

use std::{collections::BTreeSet, ops::Range, time::Duration};

use super::{recovery::Search, scheduler, view::ClusterView};
use crate::types::{Instant, ShardId};

/// Holds the [`Leader`] state while this member is the leader. Kept in a separate field so that it can be borrowed
/// alongside the raft group.
#[derive(Default)]
pub(super) struct Leadership(Option<Leader>);

impl Leadership {
    pub fn begin(&mut self, leader: Leader) {
        assert!(self.0.is_none(), "a leadership ends before the next one begins");
        self.0 = Some(leader);
    }

    pub fn end(&mut self) {
        self.0 = None;
    }

    pub fn is_held(&self) -> bool {
        self.0.is_some()
    }

    /// Returns the leader state, or `None` after a step-down. Used for proposal outcomes, which may arrive after the
    /// leadership was lost.
    pub fn held_mut(&mut self) -> Option<&mut Leader> {
        self.0.as_mut()
    }

    /// Returns the leader state, and panics on a follower. Only the leader serves requests and makes decisions, so that
    /// code may assume the leadership.
    pub fn get(&self) -> &Leader {
        self.0.as_ref().expect("only the leader decides")
    }

    pub fn get_mut(&mut self) -> &mut Leader {
        self.0.as_mut().expect("only the leader decides")
    }

    pub fn view(&self) -> &ClusterView {
        &self.get().view
    }

    pub fn view_mut(&mut self) -> &mut ClusterView {
        &mut self.get_mut().view
    }
}

/// The in-memory state of one term as Prophet's leader.
pub(super) struct Leader {
    view: ClusterView,
    /// Shards whose operator has an order that has not been sent in a heartbeat response yet.
    unsent: BTreeSet<ShardId>,
    /// Ids that this leader has reserved from the replicated counter and not allocated yet.
    ids: Range<u64>,
    /// Whether a proposal to reserve more ids is in flight.
    has_asked_for_ids: bool,
    next_save: Instant,
    /// The current round of the search for shards that have lost their quorum. Set while stores are lost or a restore
    /// is recovering shards.
    search: Option<Search>,
    /// Whether this leader has found that every shard has been recovered after a restore from volume snapshots.
    pub has_restored_shards: bool,
    /// The shard at which the patrol (the periodic check of all shards) resumes. `None` between patrols.
    patrolled: Option<ShardId>,
    /// The search progress of each scheduler.
    searches: [scheduler::Search; scheduler::ALL.len()],
}

impl Leader {
    /// Creates the state for a new term. Store heartbeats are first persisted at `next_save`.
    pub fn new(now: Instant, next_save: Instant) -> Leader {
        Leader {
            view: ClusterView::new(now),
            unsent: BTreeSet::new(),
            ids: 0..0,
            has_asked_for_ids: false,
            next_save,
            search: None,
            has_restored_shards: false,
            patrolled: None,
            searches: Default::default(),
        }
    }

    pub fn ids(&self) -> &Range<u64> {
        &self.ids
    }

    /// Allocates `count` consecutive ids and returns the first, or `None` if too few are reserved.
    pub fn take_ids(&mut self, count: u64) -> Option<u64> {
        let first = self.ids.start;
        if self.ids.end - first < count {
            return None;
        }
        self.ids.start += count;
        Some(first)
    }

    /// Whether fewer than `count` ids are left and no reservation is in flight.
    pub fn needs_ids(&self, count: u64) -> bool {
        self.ids.end - self.ids.start < count && !self.has_asked_for_ids
    }

    pub fn await_ids(&mut self) {
        self.has_asked_for_ids = true;
    }

    /// Completes the in-flight id reservation. `ids` is `None` if the proposal failed.
    pub fn receive_ids(&mut self, ids: Option<Range<u64>>) {
        self.has_asked_for_ids = false;
        if let Some(ids) = ids {
            self.ids = ids;
        }
    }

    pub fn discard_ids(&mut self) {
        self.ids = 0..0;
    }

    /// Returns whether the store heartbeats are due to be persisted, and if so schedules the next save after
    /// `interval`.
    pub fn take_due_save(&mut self, now: Instant, interval: Duration) -> bool {
        let is_due = now >= self.next_save;
        if is_due {
            self.next_save = now + interval;
        }
        is_due
    }

    pub fn unsent(&self) -> impl Iterator<Item = ShardId> {
        self.unsent.iter().copied()
    }

    pub fn set_unsent(&mut self, shard: ShardId, is_unsent: bool) {
        if is_unsent {
            self.unsent.insert(shard);
        } else {
            self.unsent.remove(&shard);
        }
    }

    pub fn search(&self) -> Option<&Search> {
        self.search.as_ref()
    }

    /// Replaces the current round of the search for shards without a quorum, and returns the previous one.
    pub fn replace_search(&mut self, search: Option<Search>) -> Option<Search> {
        std::mem::replace(&mut self.search, search)
    }

    pub fn is_patrolling(&self) -> bool {
        self.patrolled.is_some()
    }

    /// Returns the next `count` shards of the current patrol, or the first ones of a new patrol.
    pub fn next_of_patrol(&mut self, count: usize) -> Vec<ShardId> {
        let from = self.patrolled.unwrap_or(ShardId(0));
        let mut shards = self.view.shards.range(from..).map(|(shard, _)| *shard);
        let part = shards.by_ref().take(count).collect();
        self.patrolled = shards.next();
        part
    }

    /// Returns the search progress of the `nth` scheduler in [`scheduler::ALL`].
    pub fn scheduler_search(&mut self, nth: usize) -> &mut scheduler::Search {
        &mut self.searches[nth]
    }
}
