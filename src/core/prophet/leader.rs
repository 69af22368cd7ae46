//! The state that a member of Prophet has only while it leads. It is made anew for each leadership, so nothing of an
//! earlier one can be left.

use std::{collections::BTreeSet, ops::Range, time::Duration};

use super::{recovery::Search, scheduler, view::ClusterView};
use crate::types::{Instant, ShardId};

/// The [`Leader`], if this member leads. A field of its own, so that a decision can borrow it beside the raft group.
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

    /// For the outcome of a proposal, which may come after the leadership has ended.
    pub fn held_mut(&mut self) -> Option<&mut Leader> {
        self.0.as_mut()
    }

    /// Only a leader answers requests and makes decisions, so their code may demand one.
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

/// One leadership of this member.
pub(super) struct Leader {
    view: ClusterView,
    /// Operators with an order that no heartbeat has fetched yet.
    unsent: BTreeSet<ShardId>,
    /// The ids that this leader has taken from the replicated counter, and has not given yet.
    ids: Range<u64>,
    /// Whether a proposal for more ids is under way.
    has_asked_for_ids: bool,
    next_save: Instant,
    /// The search for shards without a majority, while some stores are lost.
    search: Option<Search>,
    /// Whether its search has found that every shard has gone on after a restore from snapshots.
    pub has_restored_shards: bool,
    /// The shard at which the patrol resumes.
    patrolled: Option<ShardId>,
    /// How far the schedulers have come.
    searches: [scheduler::Search; scheduler::ALL.len()],
}

impl Leader {
    /// The heartbeats are saved first at `next_save`.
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

    /// The first of `count` consecutive ids, if so many are left.
    pub fn take_ids(&mut self, count: u64) -> Option<u64> {
        let first = self.ids.start;
        if self.ids.end - first < count {
            return None;
        }
        self.ids.start += count;
        Some(first)
    }

    /// Whether fewer than `count` ids are left, and no more are on their way.
    pub fn needs_ids(&self, count: u64) -> bool {
        self.ids.end - self.ids.start < count && !self.has_asked_for_ids
    }

    pub fn await_ids(&mut self) {
        self.has_asked_for_ids = true;
    }

    /// The proposal for ids has ended, with these or without any.
    pub fn receive_ids(&mut self, ids: Option<Range<u64>>) {
        self.has_asked_for_ids = false;
        if let Some(ids) = ids {
            self.ids = ids;
        }
    }

    pub fn discard_ids(&mut self) {
        self.ids = 0..0;
    }

    /// Whether the heartbeats are to be saved now. The next save is then due after `interval`.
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

    /// Sets the round of the search for shards without a majority, and gives the last one.
    pub fn replace_search(&mut self, search: Option<Search>) -> Option<Search> {
        std::mem::replace(&mut self.search, search)
    }

    pub fn is_patrolling(&self) -> bool {
        self.patrolled.is_some()
    }

    /// The next `count` shards of the patrol that is under way, or the first ones of a new patrol.
    pub fn next_of_patrol(&mut self, count: usize) -> Vec<ShardId> {
        let from = self.patrolled.unwrap_or(ShardId(0));
        let mut shards = self.view.shards.range(from..).map(|(shard, _)| *shard);
        let part = shards.by_ref().take(count).collect();
        self.patrolled = shards.next();
        part
    }

    /// The progress of the `nth` of [`scheduler::ALL`].
    pub fn scheduler_search(&mut self, nth: usize) -> &mut scheduler::Search {
        &mut self.searches[nth]
    }
}
