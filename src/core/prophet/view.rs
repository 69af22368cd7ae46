//! The leader's in-memory view of the running cluster, built from the heartbeats received since its election.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use super::{
    activity::{ClusterRequestRates, MergeTracker},
    by_store::ShardsByStore,
    copysets::SharedShardCounts,
    operator::Operators,
    slow_detector::SlowStoreDetector,
};
use crate::{
    threshold::{Threshold, threshold},
    types::{Instant, Peer, PeerRole, ReplicaId, Shard, ShardId, ShardRoute, StoreId},
    wire::{LeaderlessReplica, ShardHeartbeat, StoreHeartbeat, StoreInfo},
};

/// Time within which a store is expected to delete the rows of a removed replica and report the space as free.
const REMOVED_REPLICA_RECLAIM_TIME: Duration = Duration::from_secs(15);

/// Balancing counts a smaller replica as having this many bytes, as PD does. Sizes only matter relative to the average,
/// so without a floor a few bytes in one shard would outweigh all empty shards.
const WEIGHTED_REPLICA_BYTES_MIN: Threshold<u64> = threshold!("weighted-replica-bytes", 1 << 20);

/// Returns the size with which a replica of `bytes` counts towards the load of its store.
pub(super) fn weighted_bytes(bytes: u64) -> u64 {
    bytes.max(WEIGHTED_REPLICA_BYTES_MIN.get())
}

/// The latest heartbeat of a store, and the state that the leader derives from it.
#[derive(Clone, Debug)]
pub struct StoreHeartbeatState {
    /// The store's own report of its addresses, labels and disk space.
    pub info: StoreInfo,
    /// The store's replicas that were taken out of service as corrupt (quarantined), as sorted pairs of shard id and
    /// replica id. The replica id is zero if the store cannot read it.
    pub quarantined_replicas: Vec<(ShardId, ReplicaId)>,
    /// The store's replicas that have data but know no leader, sorted.
    pub leaderless_replicas: Vec<LeaderlessReplica>,
    /// The orphaned ranges (rows kept from former replicas) of the store, sorted by key.
    pub orphaned_ranges: Vec<LeaderlessReplica>,
    /// Shards that Prophet asked about for a recovery, and for which the store has no data.
    pub shards_without_data: Vec<ShardId>,
    /// Total bytes of the replicas that operators were adding to the store when its heartbeat arrived, or have begun to
    /// add since.
    pub(super) incoming_replica_bytes: u64,
    /// When the store was last known not to be stuck receiving replicas. Advances to the time of its latest heartbeat
    /// if no replica is being added to it, and whenever one of its replicas becomes a voter.
    pub(super) last_transfer_progress_at: Instant,
    /// The disk space that replicas removed from the store will free, and that its heartbeats do not show as free yet.
    pub(super) reclaimable_space: ReclaimableSpace,
    /// The decrease in free bytes since the previous heartbeat.
    pub(super) disk_usage_growth_bytes: u64,
    /// When the heartbeat arrived.
    pub last_heartbeat_at: Instant,
    /// When this leader first received a heartbeat since the store's last restart.
    pub(super) first_heartbeat_at: Instant,
    /// Whether Prophet has already proposed to save the store's last heartbeat in its replicated metadata.
    is_persisted: bool,
}

/// The disk space that Prophet expects a store to free soon.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ReclaimableSpace {
    pub bytes: u64,
    /// The time after which Prophet no longer expects the store to free `bytes`. A deadline is needed because new
    /// writes may use the freed space before any heartbeat shows it as free.
    estimate_expires_at: Instant,
}

impl StoreHeartbeatState {
    /// Returns the disk space that the store is still expected to free. `available` is the free space in bytes that its
    /// new heartbeat reports. Any increase since the previous heartbeat counts as already freed.
    fn remaining_reclaimable_space(&self, available: u64, now: Instant) -> ReclaimableSpace {
        let freed = available.saturating_sub(self.info.available_disk_bytes);
        let bytes = if now < self.reclaimable_space.estimate_expires_at {
            self.reclaimable_space.bytes.saturating_sub(freed)
        } else {
            0
        };
        ReclaimableSpace { bytes, ..self.reclaimable_space }
    }
}

/// Replica totals for a store, computed from shard heartbeats.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreLoad {
    /// The number of replicas on the store.
    pub replicas: u64,
    /// The total size of the replicas' keys and values in bytes, where a tiny replica counts with a minimum size.
    pub replica_bytes: u64,
    /// The number of shards that the store leads.
    pub leaders: u64,
    /// The number of learners that have not caught up.
    pub pending_learners: u64,
}

/// The number of stores that have reported their disk capacity, and the sum of those capacities.
#[derive(Clone, Copy, Debug, Default)]
struct StoreCapacityTotals {
    total_disk_bytes: u128,
    store_count: u128,
}

impl StoreCapacityTotals {
    /// Updates the totals when a store's capacity changes from `old` to `new`. Zero means not reported.
    fn update_store_capacity(&mut self, old: u64, new: u64) {
        self.total_disk_bytes = self.total_disk_bytes + u128::from(new) - u128::from(old);
        self.store_count = self.store_count + u128::from(new > 0) - u128::from(old > 0);
    }
}

/// The leader's in-memory view of the cluster: the latest heartbeats, and the scheduling state derived from them.
#[derive(Clone, Debug, Default)]
pub struct ClusterView {
    /// When this member became the leader.
    pub leader_since: Instant,
    /// The latest heartbeat of each store.
    pub stores: BTreeMap<StoreId, StoreHeartbeatState>,
    /// The latest heartbeat of each shard.
    pub shards: BTreeMap<ShardId, ShardHeartbeat>,
    /// When the latest heartbeat of each shard arrived.
    pub shard_heartbeat_times: BTreeMap<ShardId, Instant>,
    /// The running and recently finished operators.
    pub operators: Operators,
    /// Shards that need a repair which cannot start now, with the reason.
    pub blocked_repairs: BTreeMap<ShardId, String>,
    /// The lowest voter count of any shard. Tracked only while replicas are being rebuilt after a restore from volume
    /// snapshots.
    pub fewest_voters_during_restore: usize,
    /// Recent scheduling decisions with their times, newest first. Shown to administrators.
    pub recent_scheduling_decisions: VecDeque<(Instant, String)>,
    /// When this leader registered each new store. Time before the registration does not count as missed heartbeats.
    pub(super) registered_at: BTreeMap<StoreId, Instant>,
    /// Shard ids that this leader recently allocated for splits, with the allocation times. These shards may not have
    /// reported yet.
    pub(super) allocated_split_ids: BTreeMap<ShardId, Instant>,
    /// Request rates per shard, for load-based splits and leader placement.
    pub(super) request_rates: ClusterRequestRates,
    /// The state of slow-store detection.
    pub(super) slow_detector: SlowStoreDetector,
    /// The merges in progress, and the shards that merges have absorbed.
    pub(super) merges: MergeTracker,
    /// The number of shards that each pair of stores has in common.
    pub(super) shard_counts_by_store_pair: SharedShardCounts,
    loads: BTreeMap<StoreId, StoreLoad>,
    /// The sum of the loads of all stores.
    total_store_load: StoreLoad,
    capacity_totals: StoreCapacityTotals,
    /// Index of shards by the stores of their replicas.
    shards_by_replica_store: ShardsByStore,
    /// Index of shards by the store of their leader.
    shards_by_leader_store: ShardsByStore,
}

impl ClusterView {
    /// Creates an empty view for a leader elected at `now`.
    pub fn new(now: Instant) -> ClusterView {
        ClusterView { leader_since: now, ..ClusterView::default() }
    }

    /// Records a store heartbeat. Returns true if the store's set of quarantined replicas has changed.
    pub fn record_store_heartbeat(&mut self, now: Instant, heartbeat: StoreHeartbeat) -> bool {
        let StoreHeartbeat { info, mut quarantined, leaderless_replicas, missing_shards } = heartbeat;
        quarantined.sort_unstable();
        let id = info.id;
        let new_quarantined = quarantined.clone();
        let known = self.stores.get(&id).filter(|known| known.info.incarnation == info.incarnation);
        let first_heartbeat_at = known.map_or(now, |known| known.first_heartbeat_at);
        let incoming = self
            .operators
            .involving(id)
            .filter(|(_, operator)| operator.incoming_peer().is_some_and(|peer| peer.store == id));
        let incoming: Vec<u64> = incoming.map(|(shard, _)| self.shard_size(shard)).collect();
        let last = self.stores.get(&id);
        let is_receiving = !incoming.is_empty() || self.store_load(id).pending_learners > 0;
        let last_transfer_progress_at =
            last.filter(|_| is_receiving).map_or(now, |last| last.last_transfer_progress_at);
        let reclaimable_space =
            last.map(|last| last.remaining_reclaimable_space(info.available_disk_bytes, now)).unwrap_or_default();
        let disk_usage_growth_bytes =
            last.map_or(0, |last| last.info.available_disk_bytes.saturating_sub(info.available_disk_bytes));
        self.capacity_totals
            .update_store_capacity(last.map_or(0, |last| last.info.disk_capacity_bytes), info.disk_capacity_bytes);
        let report = StoreHeartbeatState {
            info,
            quarantined_replicas: quarantined,
            leaderless_replicas,
            orphaned_ranges: Vec::new(),
            shards_without_data: missing_shards,
            incoming_replica_bytes: incoming.into_iter().fold(0, u64::saturating_add),
            last_transfer_progress_at,
            reclaimable_space,
            disk_usage_growth_bytes,
            last_heartbeat_at: now,
            first_heartbeat_at,
            is_persisted: false,
        };
        let before = self.stores.insert(id, report);
        before.map(|report| report.quarantined_replicas).unwrap_or_default() != new_quarantined
    }

    /// Whether the store has reported that its replica of the shard is quarantined.
    pub fn is_quarantined(&self, shard: ShardId, peer: &Peer) -> bool {
        let report = self.stores.get(&peer.store).filter(|report| !report.quarantined_replicas.is_empty());
        let is_listed =
            |replica| report.is_some_and(|report| report.quarantined_replicas.binary_search(&(shard, replica)).is_ok());
        is_listed(peer.replica) || is_listed(ReplicaId::NONE)
    }

    /// Whether the store has reported the exact replica id of `peer` as quarantined. Unlike [`Self::is_quarantined`],
    /// this ignores a report without an id, which a store sends if it cannot read the replica's id.
    pub fn is_replica_id_quarantined(&self, shard: ShardId, peer: &Peer) -> bool {
        let report = self.stores.get(&peer.store);
        report.is_some_and(|report| report.quarantined_replicas.binary_search(&(shard, peer.replica)).is_ok())
    }

    /// Records a shard heartbeat. Returns false, and ignores the heartbeat, if its epoch or term is stale.
    pub fn record_shard_heartbeat(&mut self, heartbeat: ShardHeartbeat) -> bool {
        let id = heartbeat.route.shard.id;
        let route = &heartbeat.route;
        let known = self.shards.get(&id).map(|known| &known.route);
        if known.is_some_and(|known| is_stale(route, known)) {
            return false;
        }
        if known.is_none_or(|known| known.leader != route.leader || known.shard.peers != route.shard.peers) {
            self.shards_by_replica_store.remove(id, known.into_iter().flat_map(replica_stores));
            self.shards_by_replica_store.add(id, replica_stores(route));
            self.shards_by_leader_store.remove(id, known.and_then(|known| known.leader).map(|leader| leader.store));
            self.shards_by_leader_store.add(id, route.leader.map(|leader| leader.store));
        }
        if known.is_none_or(|known| known.shard.peers != route.shard.peers) {
            self.shard_counts_by_store_pair.add_shard(&route.shard);
            if let Some(known) = known {
                self.shard_counts_by_store_pair.remove_shard(&known.shard);
                record_voter_moves(&mut self.stores, &known.shard, &heartbeat);
            }
        }
        self.update_store_loads(&heartbeat, u64::wrapping_add);
        if let Some(before) = self.shards.insert(id, heartbeat) {
            self.update_store_loads(&before, u64::wrapping_sub);
        }
        true
    }

    /// Removes a shard that was merged away, and cancels its operator.
    pub(super) fn forget_shard(&mut self, shard: ShardId, now: Instant) {
        self.shard_heartbeat_times.remove(&shard);
        self.blocked_repairs.remove(&shard);
        self.operators.cancel(shard, "the shard was merged", now);
        let Some(last) = self.shards.remove(&shard) else { return };
        self.shards_by_replica_store.remove(shard, replica_stores(&last.route));
        self.shards_by_leader_store.remove(shard, last.route.leader.map(|leader| leader.store));
        self.shard_counts_by_store_pair.remove_shard(&last.route.shard);
        self.update_store_loads(&last, u64::wrapping_sub);
    }

    /// Adds the shard's replicas to the loads of their stores, or subtracts them, depending on `change`.
    fn update_store_loads(&mut self, heartbeat: &ShardHeartbeat, change: impl Fn(u64, u64) -> u64) {
        for peer in &heartbeat.route.shard.peers {
            let leads = heartbeat.route.leader.is_some_and(|leader| leader.replica == peer.replica);
            let lags = peer.role == PeerRole::Learner && !heartbeat.caught_up_replicas.contains(&peer.replica);
            let load = self.loads.entry(peer.store).or_default();
            for load in [&mut *load, &mut self.total_store_load] {
                load.replicas = change(load.replicas, 1);
                load.replica_bytes = change(load.replica_bytes, weighted_bytes(heartbeat.size_bytes));
                load.leaders = change(load.leaders, u64::from(leads));
                load.pending_learners = change(load.pending_learners, u64::from(lags));
            }
            if *load == StoreLoad::default() {
                self.loads.remove(&peer.store);
            }
        }
    }

    /// Returns the load of `store`: the number and total size of its replicas, and how many of them are leaders or
    /// pending learners.
    pub fn store_load(&self, store: StoreId) -> StoreLoad {
        self.loads.get(&store).copied().unwrap_or_default()
    }

    /// Returns the shard's size in bytes, or 0 if it has not reported.
    pub(super) fn shard_size(&self, shard: ShardId) -> u64 {
        self.shards.get(&shard).map_or(0, |heartbeat| heartbeat.size_bytes)
    }

    /// Returns the capacity of `store` relative to the average capacity, or 1 if it is unknown.
    pub fn capacity_share(&self, store: StoreId) -> f64 {
        match self.stores.get(&store).map_or(0, |report| report.info.disk_capacity_bytes) {
            0 => 1.0,
            capacity => {
                capacity as f64 / (self.capacity_totals.total_disk_bytes / self.capacity_totals.store_count) as f64
            }
        }
    }

    /// Returns the replica totals across all stores.
    pub fn total_store_load(&self) -> StoreLoad {
        self.total_store_load
    }

    /// Asserts that `total_store_load` counts each replica exactly once. A wrong count only affects balancing, so
    /// release builds skip the check.
    pub(super) fn assert_invariants(&self) {
        debug_assert_eq!(
            self.total_store_load.replicas,
            self.shards_by_replica_store.len(),
            "store loads do not match the replicas in shard heartbeats"
        );
    }

    /// Returns the heartbeats of the shards with a replica on `store`, in order of shard id.
    pub fn shards_on(&self, store: StoreId) -> impl Iterator<Item = &ShardHeartbeat> {
        self.shards_by_replica_store.shards_of(store).map(|shard| &self.shards[&shard])
    }

    /// Returns the heartbeats of the shards whose leader is on `store`, in order of shard id.
    pub fn led_by(&self, store: StoreId) -> impl Iterator<Item = &ShardHeartbeat> {
        self.shards_by_leader_store.shards_of(store).map(|shard| &self.shards[&shard])
    }

    /// Returns the store heartbeats that arrived since the last call, and marks them as saved.
    pub fn take_unsaved_heartbeats(&mut self) -> Vec<StoreInfo> {
        let unsaved = self.stores.values_mut().filter(|store| !store.is_persisted);
        unsaved
            .map(|store| {
                store.is_persisted = true;
                store.info.clone()
            })
            .collect()
    }

    /// Returns the time since the store's last heartbeat. Without one, counts from the store's registration or this
    /// leader's election, whichever is later.
    pub fn time_since_heartbeat(&self, store: StoreId, now: Instant) -> Duration {
        let heard_at = self
            .stores
            .get(&store)
            .map(|report| report.last_heartbeat_at)
            .or_else(|| self.registered_at.get(&store).copied());
        now.since(heard_at.map_or(self.leader_since, |at| at.max(self.leader_since)))
    }

    /// Whether this leader has received a recent heartbeat from the store. A store stops being alive after missing
    /// several.
    pub fn is_alive(&self, store: StoreId, now: Instant) -> bool {
        let report = self.stores.get(&store);
        report.is_some_and(|report| now.since(report.last_heartbeat_at) <= report.info.heartbeat_timeout())
    }
}

/// Compares the shard's voters in `heartbeat` with those in `before`. A store that gained a voter is recorded as making
/// progress in receiving replicas. A store that lost one is expected to free the shard's size in disk space.
fn record_voter_moves(stores: &mut BTreeMap<StoreId, StoreHeartbeatState>, before: &Shard, heartbeat: &ShardHeartbeat) {
    let after = &heartbeat.route.shard;
    for arrived in after.voters().filter(|peer| !before.peers.contains(peer)) {
        if let Some(report) = stores.get_mut(&arrived.store) {
            report.last_transfer_progress_at = report.last_heartbeat_at;
        }
    }
    for removed in before.voters().filter(|peer| after.peer(peer.replica).is_none()) {
        if let Some(report) = stores.get_mut(&removed.store) {
            // Expect the removed replica's disk space to be reclaimed within `REMOVED_REPLICA_RECLAIM_TIME`. Add one
            // heartbeat interval, since the replica may have been removed that long after the store's last heartbeat.
            let estimate_expires_at = report.last_heartbeat_at
                + report.info.heartbeat_interval().saturating_add(REMOVED_REPLICA_RECLAIM_TIME);
            report.reclaimable_space = ReclaimableSpace {
                bytes: report.reclaimable_space.bytes.saturating_add(heartbeat.size_bytes),
                estimate_expires_at,
            };
        }
    }
}

fn is_stale(new: &ShardRoute, known: &ShardRoute) -> bool {
    new.shard.epoch.is_older_than(known.shard.epoch) || new.shard.epoch == known.shard.epoch && new.term < known.term
}

/// Returns the stores that host the shard's replicas.
fn replica_stores(route: &ShardRoute) -> impl Iterator<Item = StoreId> {
    route.shard.peers.iter().map(|peer| peer.store)
}
