//! The state that a Prophet member has only while it is the leader. The state is rebuilt on each election, so nothing
//! stale survives from an earlier term.

use std::{collections::BTreeSet, ops::Range, time::Duration};

use super::{recovery::RecoveryRound, scheduler, view::ClusterView};
use crate::types::{Instant, ShardId};

/// Holds the [`LeaderState`] while this member is the leader. Kept in a separate field so that it can be borrowed
/// alongside the raft group.
#[derive(Default)]
pub(super) struct LeaderSlot(Option<LeaderState>);

impl LeaderSlot {
    pub fn begin_leadership(&mut self, leader: LeaderState) {
        assert!(self.0.is_none(), "leader state of an earlier term was not cleared");
        self.0 = Some(leader);
    }

    pub fn end_leadership(&mut self) {
        self.0 = None;
    }

    pub fn is_leader(&self) -> bool {
        self.0.is_some()
    }

    /// Returns the leader state, or `None` after a step-down. Used for proposal outcomes, which may arrive after the
    /// leadership was lost.
    pub fn try_get_mut(&mut self) -> Option<&mut LeaderState> {
        self.0.as_mut()
    }

    /// Returns the leader state, and panics on a follower. Request handlers and schedulers can call this safely,
    /// because they run only on the leader.
    pub fn get(&self) -> &LeaderState {
        self.0.as_ref().expect("leader state accessed on a follower")
    }

    pub fn get_mut(&mut self) -> &mut LeaderState {
        self.0.as_mut().expect("leader state accessed on a follower")
    }

    pub fn view(&self) -> &ClusterView {
        &self.get().view
    }

    pub fn view_mut(&mut self) -> &mut ClusterView {
        &mut self.get_mut().view
    }
}

/// The in-memory state of one term as Prophet's leader.
pub(super) struct LeaderState {
    view: ClusterView,
    /// Shards whose operator's current step has not been sent to the shard's leader in a heartbeat response yet.
    shards_with_unsent_operator_step: BTreeSet<ShardId>,
    /// Ids that this leader has reserved from the replicated counter and not allocated yet.
    reserved_ids: Range<u64>,
    /// Whether a proposal to reserve more ids is in flight.
    is_reserving_ids: bool,
    /// When the latest store heartbeats are next persisted in the metadata.
    next_heartbeat_save_at: Instant,
    /// The current round of the search for shards that have lost their quorum. Set while stores are lost or a restore
    /// is recovering shards.
    recovery_round: Option<RecoveryRound>,
    /// Whether this leader has found that every shard has been recovered after a restore from volume snapshots.
    pub is_post_restore_recovery_done: bool,
    /// The shard at which the patrol (the periodic check of all shards) resumes. `None` between patrols.
    patrol_cursor: Option<ShardId>,
    /// How far each balancing scheduler has got in its scan of the stores.
    scheduler_scans: [scheduler::StoreScanProgress; scheduler::SCHEDULERS.len()],
}

impl LeaderState {
    /// Creates the state for a new term. Store heartbeats are first persisted at `next_heartbeat_save_at`.
    pub fn new(now: Instant, next_heartbeat_save: Instant) -> LeaderState {
        LeaderState {
            view: ClusterView::new(now),
            shards_with_unsent_operator_step: BTreeSet::new(),
            reserved_ids: 0..0,
            is_reserving_ids: false,
            next_heartbeat_save_at: next_heartbeat_save,
            recovery_round: None,
            is_post_restore_recovery_done: false,
            patrol_cursor: None,
            scheduler_scans: Default::default(),
        }
    }

    pub fn reserved_ids(&self) -> &Range<u64> {
        &self.reserved_ids
    }

    /// Allocates `count` consecutive ids and returns the first, or `None` if too few are reserved.
    pub fn allocate_ids(&mut self, count: u64) -> Option<u64> {
        let first = self.reserved_ids.start;
        if self.reserved_ids.end - first < count {
            return None;
        }
        self.reserved_ids.start += count;
        Some(first)
    }

    /// Returns whether the leader must reserve more ids from the replicated counter: fewer than `count` of its reserved
    /// ids are unused, and it has not already proposed to reserve more.
    pub fn should_reserve_more_ids(&self, count: u64) -> bool {
        self.reserved_ids.end - self.reserved_ids.start < count && !self.is_reserving_ids
    }

    pub fn begin_id_reservation(&mut self) {
        self.is_reserving_ids = true;
    }

    /// Completes the in-flight id reservation with the reserved `ids`, which are `None` if the proposal failed.
    pub fn finish_id_reservation(&mut self, ids: Option<Range<u64>>) {
        self.is_reserving_ids = false;
        if let Some(ids) = ids {
            self.reserved_ids = ids;
        }
    }

    pub fn discard_reserved_ids(&mut self) {
        self.reserved_ids = 0..0;
    }

    /// Returns whether the store heartbeats are due to be persisted, and if so schedules the next save after
    /// `interval`.
    pub fn start_heartbeat_save_if_due(&mut self, now: Instant, interval: Duration) -> bool {
        let is_due = now >= self.next_heartbeat_save_at;
        if is_due {
            self.next_heartbeat_save_at = now + interval;
        }
        is_due
    }

    pub fn shards_with_unsent_operator_step(&self) -> impl Iterator<Item = ShardId> {
        self.shards_with_unsent_operator_step.iter().copied()
    }

    pub fn set_operator_step_unsent(&mut self, shard: ShardId, is_unsent: bool) {
        if is_unsent {
            self.shards_with_unsent_operator_step.insert(shard);
        } else {
            self.shards_with_unsent_operator_step.remove(&shard);
        }
    }

    pub fn recovery_round(&self) -> Option<&RecoveryRound> {
        self.recovery_round.as_ref()
    }

    /// Replaces the current round of the search for shards without a quorum, and returns the previous one.
    pub fn replace_recovery_round(&mut self, round: Option<RecoveryRound>) -> Option<RecoveryRound> {
        std::mem::replace(&mut self.recovery_round, round)
    }

    pub fn is_patrolling(&self) -> bool {
        self.patrol_cursor.is_some()
    }

    /// Returns the next `count` shards for the patrol (the periodic check of all shards), and begins a new patrol if
    /// none is in progress.
    pub fn next_patrol_batch(&mut self, count: usize) -> Vec<ShardId> {
        let from = self.patrol_cursor.unwrap_or(ShardId(0));
        let mut shards = self.view.shards.range(from..).map(|(shard, _)| *shard);
        let batch = shards.by_ref().take(count).collect();
        self.patrol_cursor = shards.next();
        batch
    }

    /// Returns how far the `nth` scheduler in [`scheduler::SCHEDULERS`] has got in its scan of the stores.
    pub fn scheduler_scan_progress(&mut self, nth: usize) -> &mut scheduler::StoreScanProgress {
        &mut self.scheduler_scans[nth]
    }
}
