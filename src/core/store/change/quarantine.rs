//! A damaged replica goes out of service, and all others go on.
//!
//! A replica is quarantined when its rows cannot be decoded, or when its code contradicts itself. An assertion that
//! fails inside a group, ours or raft-rs's, is caught at the call into the group and handled like a damaged row. The
//! group is dropped, and its waiting requests get an unknown outcome. Prophet and the peers learn that the replica is
//! out of service, so that it is replaced and its leadership moves.
//!
//! Quarantine is not written to disk. A damaged row fails again when it is opened. A contradiction in memory left the
//! disk as a crash would have: such a replica may serve again after a restart, and Prophet sees that it is not reported
//! any more.
//!
//! Invariants:
//! - every call that changes a group goes through [`crate::store::contained::contained`]
//!   (story `a_contradiction_costs_one_replica`);
//! - a failed turn of a group writes nothing, since each group fills a batch of its own first. Only the slices of an
//!   installation stay, and its row, so that it continues when the replica is opened again
//!   (story `an_installation_that_raft_cannot_end_is_not_over`);
//! - a quarantined replica sends and receives no snapshot. Its staged rows are removed, unless an installation needs
//!   them (story `a_damaged_replica_takes_its_installation_along`);
//! - it keeps its keys until it is destroyed. For that a removal must name its replica id, and have a newer membership
//!   than the first one that counted on it (test `a_damaged_replica_is_made_anew_on_its_own_store`);
//! - if not even the replica id can be read, the store takes no other replica of that shard until a peer or Prophet
//!   reports a removal from this store. A store has one replica of a shard at a time, so the reported one is this one
//!   or a later one. Its keys are not known either, so all rows without an owner are swept after it is destroyed
//!   (story `an_unreadable_row_waits_to_be_told_which_it_was`).

use std::collections::BTreeMap;

use crate::{
    engine::View,
    raft::GroupRow,
    shard::KvMachine,
    store::{
        Store,
        lifecycle::replica::{Quarantined, Replicas},
    },
    types::{KeyRange, ReplicaId, Shard, ShardId, StoreId},
    wire::MembershipAsk,
};

/// Quarantined replicas in one report. More are reported when these were replaced.
const REPORTED_MAX: usize = 1024;

impl Store {
    pub(in crate::store) fn quarantine_all(&mut self, broken: Vec<(ShardId, String)>) {
        broken.into_iter().for_each(|(shard, why)| self.quarantine(shard, why));
    }

    /// Quarantines a replica that could not be opened.
    pub(in crate::store) fn quarantine_unopened(&mut self, shard: ShardId, why: String, view: &View) {
        let row = GroupRow::read(view, shard).ok().flatten();
        let descriptor = row.as_ref().and_then(|row| descriptor(shard, row));
        let range = descriptor.as_ref().map(|shard| &shard.range);
        let is_free = |range: &&KeyRange| self.keys.is_free(shard, range);
        if let Some(range) = range.filter(is_free) {
            self.keys.hold(shard, range);
        }
        let (replica, first_conf_ver) = row.map_or((ReplicaId::NONE, 0), |row| (row.replica, row.first_conf_ver));
        let version = descriptor.as_ref().map_or(0, |shard| shard.epoch.version);
        let peers = descriptor.map(|shard| shard.peers).unwrap_or_default();
        let quarantined = Quarantined { why, replica, first_conf_ver, version, peers, stage: None, is_removed: false };
        self.put_out_of_service(shard, quarantined);
    }

    /// Reports the change to Prophet and to the status soon.
    pub(in crate::store) fn quarantine_changed(&mut self) {
        self.status.quarantine_changed();
        self.due.store_heartbeat = self.now;
    }
}

/// Reports on quarantined replicas.
impl Replicas {
    /// The reason of each quarantine.
    pub fn quarantine_reasons(&self) -> BTreeMap<ShardId, String> {
        self.all_quarantined().map(|(shard, quarantined)| (shard, quarantined.why.clone())).collect()
    }

    /// The quarantined replicas for the store's heartbeat, ascending.
    pub fn quarantined_reported(&self) -> Vec<(ShardId, ReplicaId)> {
        let all = self.all_quarantined().map(|(shard, quarantined)| (shard, quarantined.replica));
        all.take(REPORTED_MAX).collect()
    }

    /// The quarantined replicas of shards that this store shares with `store`.
    pub fn quarantined_shared_with(&self, store: StoreId) -> Vec<ShardId> {
        let shared = |quarantined: &Quarantined| quarantined.peers.iter().any(|peer| peer.store == store);
        let all = self.all_quarantined().filter(|(_, quarantined)| shared(quarantined));
        all.map(|(shard, _)| shard).take(REPORTED_MAX).collect()
    }

    /// The stores that share a shard with a quarantined replica.
    pub fn quarantine_neighbours(&self) -> impl Iterator<Item = StoreId> {
        self.all_quarantined().flat_map(|(_, quarantined)| quarantined.peers.iter().map(|peer| peer.store))
    }

    /// Quarantined replicas ask whether they are still members, like all others.
    pub fn quarantine_asks(&self) -> impl Iterator<Item = MembershipAsk> {
        self.all_quarantined().map(|(shard, quarantined)| MembershipAsk {
            shard,
            replica: quarantined.replica,
            conf_ver: quarantined.first_conf_ver,
        })
    }
}

/// The descriptor in a row, if it can be decoded and names this shard.
fn descriptor(shard: ShardId, row: &GroupRow) -> Option<Shard> {
    let machine = row.is_initialised().then(|| KvMachine::decode(&row.machine).ok())??;
    Some(machine.shard().clone()).filter(|found| found.id == shard)
}
