//! Checks, after each ready cycle, the consistency of state that several modules update together. A failed `assert!`
//! makes the node exit, and the restart rebuilds all state from disk. Only simulations run the more expensive recounts.

use super::{
    Store,
    lifecycle::replica::{Replica, ReplicaState, StateKind},
};
use crate::{
    invariant::{self, invariant},
    types::{Shard, ShardId},
};

/// The interval, in ticks, at which simulations recompute the store's counters to verify them. A wrong count stays
/// wrong, so recounting in every ready cycle would only slow simulations down.
const RECOUNT_INVARIANT_INTERVAL_TICKS: u64 = 4;

impl Store {
    /// Checks the store's invariants after a ready cycle. `written_shards` lists the shards whose raft groups wrote to
    /// the batch.
    pub(super) fn assert_invariants(&self, written_shards: &[ShardId]) {
        self.assert_reserved_ranges_in_use();
        written_shards.iter().for_each(|shard| self.assert_owns_its_range(*shard));
        if invariant::are_invariants_enabled() {
            written_shards.iter().for_each(|shard| self.assert_pending_requests_tracked(*shard));
        }
    }

    /// Checks that counters and indexes agree with the collections that they describe. Runs every few ticks, and only
    /// in simulations.
    pub(super) fn check_cached_counters(&mut self) {
        if !invariant::are_invariants_enabled()
            || !self.peers.liveness.ticks_since_start.is_multiple_of(RECOUNT_INVARIANT_INTERVAL_TICKS)
        {
            return;
        }
        self.jobs.ttl_scheduler.check_invariants(&self.replicas);
        self.jobs.history_budget.check_invariants(&self.replicas);
        self.jobs.watch_polls.check_invariants();
        self.jobs.lock_scheduler.check_invariants(&self.replicas, &self.cx);
        self.jobs.consistent_snapshots.check_invariants();
        self.jobs.exports.check_invariants(&self.cx.config);
        let queued = self.replicas.iter().flat_map(Replica::queued_requests);
        let parked = queued.chain(self.jobs.consistent_snapshots.paused_writes());
        self.cx.pending_requests.check_invariants(parked.chain(self.disk_state.write_throttle.writes()).collect());
        for shard in self
            .cx
            .proposal_tokens
            .shards_with_pending_proposals()
            .chain(self.cx.pending_requests.in_raft_groups().map(|request| request.shard))
        {
            invariant!(
                self.replicas.group(shard).is_some(),
                "{shard}: request is pending on a raft group that no longer exists"
            );
        }
    }

    /// Asserts that each key range reserved on this store belongs to a raft snapshot that is still being received or
    /// installed.
    fn assert_reserved_ranges_in_use(&self) {
        for shard in self.cx.key_space.shards_with_snapshot_reservations() {
            let is_installing = match self.replicas.state(shard) {
                Some(ReplicaState::Installing(..)) => true,
                Some(ReplicaState::Quarantined(quarantined)) => quarantined.snapshot_staging_id.is_some(),
                _ => false,
            };
            assert!(
                is_installing || self.jobs.incoming_snapshots.is_receiving(shard),
                "{shard}: keys are reserved without a snapshot"
            );
        }
    }

    /// Asserts that the replica of `shard` owns exactly the key range in its descriptor.
    fn assert_owns_its_range(&self, shard: ShardId) {
        let Some(Shard { range, .. }) = self.replicas.descriptor(shard) else { return };
        assert!(
            !self.replicas.is_in_state(shard, StateKind::AwaitingSnapshot),
            "{shard} got data without an installation"
        );
        assert_eq!(
            self.cx.key_space.range_of(shard),
            Some(range),
            "{shard}: owned key range differs from the descriptor"
        );
    }

    /// Asserts that each pending request for `shard` has a pending proposal or read in the raft group.
    fn assert_pending_requests_tracked(&self, shard: ShardId) {
        let here = self.cx.pending_requests.count_of(shard);
        let in_group = self.replicas.group(shard).map_or(0, |group| group.unanswered_request_count());
        invariant!(here <= in_group, "{shard}: {here} requests are pending, but the raft group has only {in_group}");
    }
}
