//! Decides whether a store may delete the rows of a removed replica or an orphaned range.
//!
//! The rule is the same for both: each key must be served by a shard that has a leader. Checking a shard's id or first
//! key is not enough, because a replica that missed a split holds the keys of several shards.
//!
//! Invariants:
//! - a replica is told of its removal only if some of its keys are served, and its store keeps the other keys as an
//!   orphaned range. During a restore, which needs the replica's unapplied log entries too, the replica stays intact
//!   until all its keys are served (test `a_removed_replica_stays_until_its_keys_are_served`);
//! - keys are deleted from an orphaned range only if their leader reported after Prophet learned of the range, because
//!   a store that has just died still counts as alive for a few heartbeats (test
//!   `a_remnant_goes_as_far_as_leaders_report_its_keys`).

use super::{Prophet, StoreHeartbeatState};
use crate::{
    planted,
    probe::probe,
    types::{Epoch, Instant, KeyRange, NodeToken, ReplicaId, Shard, StoreId},
    wire::{LeaderlessReplica, MembershipQuery, OrphanedKeysServedElsewhere, ReplicaRemovalNotice},
};

impl Prophet {
    /// Returns the parts of `range` that are served by a shard whose leader is alive and has reported since `since`,
    /// and whose data is at least as new as that of a replica at `epoch`.
    fn ranges_superseded_by_live_shards(&self, range: &KeyRange, epoch: Epoch, since: Instant) -> Vec<KeyRange> {
        let (Some(meta), view) = (self.cluster_metadata(), self.leader_state.view()) else { return Vec::new() };
        let first = meta.shard_of(&range.start).filter(|first| first.range.start < range.start);
        let served = first.into_iter().chain(meta.shards_starting_in(range)).filter_map(|owner| {
            let route = &view.shards.get(&owner.id)?.route;
            let is_led = view.is_alive(route.leader?.store, self.now) && self.had_leader_since(owner.id, since);
            let is_served = is_led && route.shard.epoch.supersedes_rows_of(epoch) && !self.is_being_recovered(owner.id);
            route.shard.range.intersection(range).filter(|_| is_served)
        });
        served.collect()
    }

    /// Returns the key ranges that `store` may delete from its orphaned ranges (rows kept from former replicas),
    /// because live shards serve those keys.
    pub(super) fn deletable_orphaned_ranges(&self, store: StoreId) -> Vec<OrphanedKeysServedElsewhere> {
        let Some(StoreHeartbeatState { orphaned_ranges, last_heartbeat_at, .. }) =
            self.leader_state.view().stores.get(&store)
        else {
            return Vec::new();
        };
        let mut served = Vec::new();
        for LeaderlessReplica { replica, shard, .. } in orphaned_ranges {
            let parts = self.ranges_superseded_by_live_shards(&shard.range, shard.epoch, *last_heartbeat_at);
            served.extend(parts.into_iter().map(|range| OrphanedKeysServedElsewhere { replica: *replica, range }));
        }
        served
    }

    /// Returns a removal notice for each replica in `queries` that is no longer a member of its shard according to a
    /// newer membership, and that is safe to destroy. Replicas of unknown shards are never reported as removed.
    pub(super) fn removal_notices_for(
        &self,
        node: NodeToken,
        queries: &[MembershipQuery],
    ) -> Vec<ReplicaRemovalNotice> {
        let store = self.cluster_metadata().and_then(|meta| meta.store_of(node)).map(|store| store.id);
        let report = store.and_then(|store| self.leader_state.view().stores.get(&store));
        let removal_for = |query: &MembershipQuery| {
            let MembershipQuery { shard, replica, conf_ver } = *query;
            let led = self.leader_state.view().shards.get(&shard).map(|heartbeat| &heartbeat.route.shard);
            if self.is_being_recovered(shard) {
                // Do not let the replica be destroyed: its shard is being recovered from a quorum loss, which may need
                // this replica's data.
                return None;
            }
            if let Some(start) = self.cluster_metadata()?.start_key_of_dropped_shard(shard) {
                probe!(Prophet, "a replica of a merged shard asks Prophet");
                let replica = if replica.is_none() { self.last_allocated_id()? } else { replica };
                let is_safe = self.may_destroy(replica, report, &KeyRange::of_key(start));
                return is_safe.then_some(ReplicaRemovalNotice { shard, replica, epoch: Epoch::MERGED });
            }
            if replica.is_none() {
                return self.removal_notice_for_unidentified_replica(store?, led?);
            }
            let known = led.or_else(|| self.cluster_metadata()?.shards().get(&shard))?;
            let is_removed = known.peer(replica).is_none()
                && known.epoch.conf_ver > conf_ver
                && self.may_destroy(replica, report, &known.range);
            probe!(Prophet, is_removed, "a replica learns of its removal from Prophet");
            is_removed.then_some(ReplicaRemovalNotice { shard, replica, epoch: known.epoch })
        };
        queries.iter().filter_map(removal_for).collect()
    }

    /// Returns whether a replica that is no longer a member of its shard may be destroyed. That requires live shards to
    /// serve some of the keys in its range, or all of them if a restore still needs the replica's log. The range is
    /// taken from `report`, the last report of the replica's store. If the report does not list the replica,
    /// `known_range`, which the replica is known to hold, is used instead.
    fn may_destroy(&self, replica: ReplicaId, report: Option<&StoreHeartbeatState>, known_range: &KeyRange) -> bool {
        let reported = report.and_then(|report| report.leaderless_replicas.iter().find(|own| own.replica == replica));
        // When a store destroys a replica, it keeps the rows that no live shard serves, but discards the unapplied log
        // entries. A restore must not lose the writes in those entries, so a replica from before the restore is kept
        // until live shards serve all of its keys.
        let needs_log =
            self.is_restoring() && self.cluster_metadata().is_some_and(|meta| meta.predates_restore(replica));
        planted!(RestoreDestroysMergedReplica, let needs_log = false);
        let (range, epoch) = match reported {
            Some(own) => (&own.shard.range, own.shard.epoch),
            None if needs_log => return false,
            None => (known_range, Epoch::NONE),
        };
        planted!(DeleteRowsOfMissedSplit, let range = known_range);
        let served = self.ranges_superseded_by_live_shards(range, epoch, Instant::default());
        if !needs_log {
            return !served.is_empty();
        }
        range.subtract(served).is_empty()
    }

    /// Returns a removal notice for a corrupt replica on `store` whose id is unreadable, provided that the shard has no
    /// member on that store. Since the id is unknown, the notice carries the most recently allocated id, which makes it
    /// apply to any older replica. If the replica was in fact added too recently for Prophet to know of it, removing it
    /// is still safe: it can never serve, and will be replaced.
    fn removal_notice_for_unidentified_replica(&self, store: StoreId, known: &Shard) -> Option<ReplicaRemovalNotice> {
        let removal = ReplicaRemovalNotice { shard: known.id, replica: self.last_allocated_id()?, epoch: known.epoch };
        known.peer_on(store).is_none().then_some(removal)
    }

    /// Returns the most recently allocated id.
    fn last_allocated_id(&self) -> Option<ReplicaId> {
        self.leader_state.get().reserved_ids().start.checked_sub(1).map(ReplicaId)
    }
}
