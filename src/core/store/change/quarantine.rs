//! Quarantine takes a corrupt replica out of service, while all other replicas keep running.
//!
//! A replica is quarantined when its rows cannot be decoded, or when an assertion fails inside its raft group, in our
//! code or in raft-rs. The panic is caught at the call into the group, and handled like a corrupt row. The group is
//! dropped, and its pending requests get an unknown outcome. Prophet and the peers are notified, so that the replica is
//! replaced and its leadership moves.
//!
//! Quarantine is not persisted. A corrupt row fails again when the replica is reopened. A failed assertion leaves the
//! disk in the same state as a crash would, so such a replica may serve again after a restart. Prophet then sees that
//! it is no longer reported as quarantined.
//!
//! Invariants:
//! - every call that changes a raft group goes through [`crate::store::panic_guard::catch_panic`] (story
//!   `a_contradiction_costs_one_replica`);
//! - a failed ready cycle of a group writes nothing, because each group first fills its own part of the batch. Only the
//!   progress and the record of a snapshot installation are kept, so that it resumes when the replica is reopened
//!   (story `an_installation_that_raft_cannot_end_is_not_over`);
//! - a quarantined replica neither sends nor receives snapshots. Its staged rows are deleted, unless an installation
//!   needs them (story `a_damaged_replica_takes_its_installation_along`);
//! - a quarantined replica holds its keys until it is destroyed. That takes a removal with its replica id, and with a
//!   newer membership than the first one that included it (test `a_damaged_replica_is_made_anew_on_its_own_store`);
//! - if even the replica id is unreadable, the store accepts no other replica of that shard until a peer or Prophet
//!   reports a removal from this store. A store has one replica of a shard at a time, so the reported replica is this
//!   one or a newer one. The key range is unknown too, so all unowned rows are swept after the replica is destroyed
//!   (story `an_unreadable_row_waits_to_be_told_which_it_was`).

use std::collections::BTreeMap;

use crate::{
    engine::View,
    raft::ApplyState,
    shard::KvMachine,
    store::{
        Store,
        lifecycle::replica::{QuarantinedReplica, Replicas},
    },
    types::{KeyRange, ReplicaId, Shard, ShardId, StoreId},
    wire::MembershipQuery,
};

/// The maximum number of quarantined replicas in one report. The rest are reported once these have been replaced.
const REPORTED_QUARANTINED_REPLICAS_MAX: usize = 1024;

impl Store {
    pub(in crate::store) fn quarantine_all(&mut self, failed: Vec<(ShardId, String)>) {
        failed.into_iter().for_each(|(shard, reason)| self.quarantine(shard, reason));
    }

    /// Quarantines a replica that could not be opened.
    pub(in crate::store) fn quarantine_unopened_replica(&mut self, shard: ShardId, reason: String, view: &View) {
        let row = ApplyState::read(view, shard).ok().flatten();
        let descriptor = row.as_ref().and_then(|row| decode_shard_descriptor(shard, row));
        let range = descriptor.as_ref().map(|shard| &shard.range);
        let is_free = |range: &&KeyRange| self.cx.key_space.is_range_free(shard, range);
        if let Some(range) = range.filter(is_free) {
            self.cx.key_space.set_owner(shard, range);
        }
        let (replica, first_conf_ver) = row.map_or((ReplicaId::NONE, 0), |row| (row.replica, row.conf_ver_at_creation));
        let epoch_version = descriptor.as_ref().map_or(0, |shard| shard.epoch.version);
        let peers = descriptor.map(|shard| shard.peers).unwrap_or_default();
        let quarantined = QuarantinedReplica {
            reason,
            replica,
            conf_ver_at_creation: first_conf_ver,
            epoch_version,
            peers,
            snapshot_staging_id: None,
            is_removed: false,
        };
        self.enter_quarantine(shard, quarantined);
    }

    /// Schedules an immediate heartbeat to Prophet and a status update, after the set of quarantined replicas has
    /// changed.
    pub(in crate::store) fn on_quarantine_changed(&mut self) {
        self.status_reporting_state.replica_status.mark_quarantine_changed();
        self.status_reporting_state.timers.next_store_heartbeat_at = self.cx.now;
    }
}

/// Methods that list the store's quarantined replicas, which are out of service because of corruption or a failed
/// assertion.
impl Replicas {
    /// Returns the reason for each replica's quarantine, by shard.
    pub fn quarantine_reasons(&self) -> BTreeMap<ShardId, String> {
        self.all_quarantined().map(|(shard, quarantined)| (shard, quarantined.reason.clone())).collect()
    }

    /// Returns the quarantined replicas to list in the store heartbeat, ordered by shard id.
    pub fn quarantined_for_heartbeat(&self) -> Vec<(ShardId, ReplicaId)> {
        let all = self.all_quarantined().map(|(shard, quarantined)| (shard, quarantined.replica));
        all.take(REPORTED_QUARANTINED_REPLICAS_MAX).collect()
    }

    /// Returns the shards that are quarantined here and also have a replica on `store`.
    pub fn quarantined_shards_shared_with(&self, store: StoreId) -> Vec<ShardId> {
        let shared = |quarantined: &QuarantinedReplica| quarantined.peers.iter().any(|peer| peer.store == store);
        let all = self.all_quarantined().filter(|(_, quarantined)| shared(quarantined));
        all.map(|(shard, _)| shard).take(REPORTED_QUARANTINED_REPLICAS_MAX).collect()
    }

    /// Returns the stores that host a peer of any quarantined replica.
    pub fn stores_of_quarantined_peers(&self) -> impl Iterator<Item = StoreId> {
        self.all_quarantined().flat_map(|(_, quarantined)| quarantined.peers.iter().map(|peer| peer.store))
    }

    /// Returns the membership checks for the quarantined replicas, which must learn of their removal like any other
    /// replica.
    pub fn membership_queries_for_quarantined(&self) -> impl Iterator<Item = MembershipQuery> {
        self.all_quarantined().map(|(shard, quarantined)| MembershipQuery {
            shard,
            replica: quarantined.replica,
            conf_ver: quarantined.conf_ver_at_creation,
        })
    }
}

/// Returns the shard descriptor in `row`, if it can be decoded and belongs to `shard`.
fn decode_shard_descriptor(shard: ShardId, row: &ApplyState) -> Option<Shard> {
    let machine = row.is_initialised().then(|| KvMachine::decode(&row.machine_metadata).ok())??;
    Some(machine.shard().clone()).filter(|found| found.id == shard)
}
