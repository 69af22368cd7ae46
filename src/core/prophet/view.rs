//! The leader's in-memory view of the running cluster, built from the heartbeats received since its election.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use super::{
    activity::{Merges, Traffic},
    by_store::ByStore,
    conditions::Conditions,
    operator::Operators,
    partners::Partners,
};
use crate::{
    planted,
    types::{Instant, Peer, PeerRole, ReplicaId, Shard, ShardId, ShardRoute, StoreId},
    wire::{Leaderless, ShardHeartbeat, StoreHeartbeat, StoreInfo},
};

/// Time within which a store is expected to delete the rows of a removed replica and report the space as free.
const FREED_WITHIN: Duration = Duration::from_secs(15);

/// The latest heartbeat of a store, and the state that the leader derives from it.
#[derive(Clone, Debug)]
pub struct HeardStore {
    /// The store's own report of its addresses, labels and disk space.
    pub info: StoreInfo,
    /// The store's quarantined replicas, sorted. The replica id is zero if the store cannot read it.
    pub quarantined: Vec<(ShardId, ReplicaId)>,
    /// The store's replicas that have data but know no leader, sorted.
    pub leaderless: Vec<Leaderless>,
    /// The orphaned ranges that the store has kept from former replicas, sorted by key.
    pub remnants: Vec<Leaderless>,
    /// Shards that Prophet asked about for a recovery, and for which the store has no data.
    pub without: Vec<ShardId>,
    /// Total bytes of the replicas that were being added to the store at the heartbeat, or were ordered since.
    pub(super) incoming_bytes: u64,
    /// When the store last made progress: the latest heartbeat at which it had no incoming replicas, or after which one
    /// completed.
    pub(super) unstuck_at: Instant,
    /// Space of removed replicas that the store has not reported as free yet.
    pub(super) freeing: Freeing,
    /// The decrease in free bytes since the previous heartbeat.
    pub(super) newly_used: u64,
    /// When the heartbeat arrived.
    pub at: Instant,
    /// When the first heartbeat of the store's current incarnation arrived.
    pub(super) first_at: Instant,
    saved: bool,
}

/// Space that a store is about to free.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Freeing {
    pub bytes: u64,
    /// When to stop expecting the space. A deadline is needed because new writes may use the space before any heartbeat
    /// shows it as free.
    until: Instant,
}

impl HeardStore {
    /// Returns the space that remains to be freed, given that a new heartbeat reports `available` bytes.
    fn still_freeing(&self, available: u64, now: Instant) -> Freeing {
        let freed = available.saturating_sub(self.info.available);
        let bytes = if now < self.freeing.until { self.freeing.bytes.saturating_sub(freed) } else { 0 };
        Freeing { bytes, ..self.freeing }
    }
}

/// Replica totals for a store, computed from shard heartbeats.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Load {
    /// The number of replicas.
    pub replicas: u64,
    /// The total size of the replicas' keys and values, in bytes.
    pub bytes: u64,
    /// The number of leaders.
    pub leaders: u64,
    /// The number of learners that have not caught up.
    pub pending: u64,
}

/// The total disk capacity and the number of the stores that have reported a capacity.
#[derive(Clone, Copy, Debug, Default)]
struct Capacities {
    bytes: u128,
    stores: u128,
}

impl Capacities {
    /// Updates the totals when a store's capacity changes from `old` to `new`. Zero means not reported.
    fn replace(&mut self, old: u64, new: u64) {
        self.bytes = self.bytes + u128::from(new) - u128::from(old);
        self.stores = self.stores + u128::from(new > 0) - u128::from(old > 0);
    }
}

/// The leader's in-memory view of the cluster: the latest heartbeats, and the scheduling state derived from them.
#[derive(Clone, Debug, Default)]
pub struct ClusterView {
    /// When this member became the leader.
    pub since: Instant,
    /// The latest heartbeat of each store.
    pub stores: BTreeMap<StoreId, HeardStore>,
    /// The latest heartbeat of each shard.
    pub shards: BTreeMap<ShardId, ShardHeartbeat>,
    /// When the latest heartbeat of each shard arrived.
    pub shards_heard: BTreeMap<ShardId, Instant>,
    /// The running and recently finished operators.
    pub operators: Operators,
    /// Shards that need a repair which cannot start now, with the reason.
    pub blocked: BTreeMap<ShardId, String>,
    /// The lowest voter count of any shard. Only tracked after a restore has recovered all shards.
    pub fewest_voters: usize,
    /// Recent scheduling decisions with their times, newest first. Shown to administrators.
    pub decisions: VecDeque<(Instant, String)>,
    /// When this leader registered each new store. Time before the registration does not count as missed heartbeats.
    pub(super) registered: BTreeMap<StoreId, Instant>,
    /// Shard ids that this leader recently allocated for splits, with the allocation times. These shards may not have
    /// reported yet.
    pub(super) split_ids: BTreeMap<ShardId, Instant>,
    /// Request rates per shard, for load-based splits and leader placement.
    pub(super) traffic: Traffic,
    /// The state of slow-store detection.
    pub(super) conditions: Conditions,
    /// The merges in progress, and the shards that merges have absorbed.
    pub(super) merges: Merges,
    /// The number of shards that each pair of stores has in common.
    pub(super) partners: Partners,
    loads: BTreeMap<StoreId, Load>,
    /// The sum of the loads of all stores.
    total: Load,
    capacities: Capacities,
    /// Index of shards by the stores of their replicas.
    held: ByStore,
    /// Index of shards by the store of their leader.
    led: ByStore,
}

impl ClusterView {
    /// Creates an empty view for a leader elected at `now`.
    pub fn new(now: Instant) -> ClusterView {
        ClusterView { since: now, ..ClusterView::default() }
    }

    /// Records a store heartbeat. Returns true if the store's set of quarantined replicas has changed.
    pub fn hear_store(&mut self, now: Instant, heartbeat: StoreHeartbeat) -> bool {
        let StoreHeartbeat { info, mut quarantined, leaderless, without } = heartbeat;
        quarantined.sort_unstable();
        let (id, reported) = (info.id, quarantined.clone());
        let known = self.stores.get(&id).filter(|known| known.info.incarnation == info.incarnation);
        let first_at = known.map_or(now, |known| known.first_at);
        let incoming =
            self.operators.on(id).filter(|(_, operator)| operator.puts().is_some_and(|peer| peer.store == id));
        let incoming: Vec<u64> = incoming.map(|(shard, _)| self.size(shard)).collect();
        let last = self.stores.get(&id);
        let is_receiving = !incoming.is_empty() || self.load(id).pending > 0;
        let unstuck_at = last.filter(|_| is_receiving).map_or(now, |last| last.unstuck_at);
        let freeing = last.map(|last| last.still_freeing(info.available, now)).unwrap_or_default();
        let newly_used = last.map_or(0, |last| last.info.available.saturating_sub(info.available));
        self.capacities.replace(last.map_or(0, |last| last.info.capacity), info.capacity);
        let heard = HeardStore {
            info,
            quarantined,
            leaderless,
            remnants: Vec::new(),
            without,
            incoming_bytes: incoming.into_iter().fold(0, u64::saturating_add),
            unstuck_at,
            freeing,
            newly_used,
            at: now,
            first_at,
            saved: false,
        };
        let before = self.stores.insert(id, heard);
        before.map(|heard| heard.quarantined).unwrap_or_default() != reported
    }

    /// Whether the store has reported that its replica of the shard is quarantined.
    pub fn is_quarantined(&self, shard: ShardId, peer: &Peer) -> bool {
        let heard = self.stores.get(&peer.store).filter(|heard| !heard.quarantined.is_empty());
        let is_named = |replica| heard.is_some_and(|heard| heard.quarantined.binary_search(&(shard, replica)).is_ok());
        is_named(peer.replica) || is_named(ReplicaId::NONE)
    }

    /// Whether the store has reported `peer` as quarantined by its exact replica id. Unlike [`Self::is_quarantined`],
    /// ignores reports with an unreadable id.
    pub fn is_quarantined_known(&self, shard: ShardId, peer: &Peer) -> bool {
        let heard = self.stores.get(&peer.store);
        heard.is_some_and(|heard| heard.quarantined.binary_search(&(shard, peer.replica)).is_ok())
    }

    /// Records a shard heartbeat. Returns false, and ignores the heartbeat, if its epoch or term is stale.
    pub fn hear_shard(&mut self, heartbeat: ShardHeartbeat) -> bool {
        let (id, route) = (heartbeat.route.shard.id, &heartbeat.route);
        let known = self.shards.get(&id).map(|known| &known.route);
        if known.is_some_and(|known| is_stale(route, known)) {
            return false;
        }
        if known.is_none_or(|known| known.leader != route.leader || known.shard.peers != route.shard.peers) {
            self.held.remove(id, known.into_iter().flat_map(stores));
            self.held.add(id, stores(route));
            self.led.remove(id, known.and_then(|known| known.leader).map(|leader| leader.store));
            self.led.add(id, route.leader.map(|leader| leader.store));
        }
        if known.is_none_or(|known| known.shard.peers != route.shard.peers) {
            self.partners.add(&route.shard);
            if let Some(known) = known {
                self.partners.remove(&known.shard);
                note_moves(&mut self.stores, &known.shard, &heartbeat);
            }
        }
        self.weigh(&heartbeat, u64::wrapping_add);
        if let Some(before) = self.shards.insert(id, heartbeat) {
            planted!(WeighTheGone, let before = {
                let mut before = before;
                before.route.shard.peers.retain(|peer| self.shards[&id].route.shard.peer(peer.replica).is_some());
                before
            });
            self.weigh(&before, u64::wrapping_sub);
        }
        true
    }

    /// Removes a shard that was merged away, and cancels its operator.
    pub(super) fn forget_shard(&mut self, shard: ShardId, now: Instant) {
        self.shards_heard.remove(&shard);
        self.blocked.remove(&shard);
        self.operators.cancel(shard, "the shard was merged", now);
        let Some(last) = self.shards.remove(&shard) else { return };
        self.held.remove(shard, stores(&last.route));
        self.led.remove(shard, last.route.leader.map(|leader| leader.store));
        self.partners.remove(&last.route.shard);
        self.weigh(&last, u64::wrapping_sub);
    }

    fn weigh(&mut self, heartbeat: &ShardHeartbeat, change: impl Fn(u64, u64) -> u64) {
        for peer in &heartbeat.route.shard.peers {
            let leads = heartbeat.route.leader.is_some_and(|leader| leader.replica == peer.replica);
            let lags = peer.role == PeerRole::Learner && !heartbeat.caught_up.contains(&peer.replica);
            let load = self.loads.entry(peer.store).or_default();
            for load in [&mut *load, &mut self.total] {
                load.replicas = change(load.replicas, 1);
                load.bytes = change(load.bytes, heartbeat.size);
                load.leaders = change(load.leaders, u64::from(leads));
                load.pending = change(load.pending, u64::from(lags));
            }
            if *load == Load::default() {
                self.loads.remove(&peer.store);
            }
        }
    }

    /// Returns the replica totals for `store`.
    pub fn load(&self, store: StoreId) -> Load {
        self.loads.get(&store).copied().unwrap_or_default()
    }

    /// Returns the shard's size in bytes, or 0 if it has not reported.
    pub(super) fn size(&self, shard: ShardId) -> u64 {
        self.shards.get(&shard).map_or(0, |heartbeat| heartbeat.size)
    }

    /// Returns the capacity of `store` relative to the average capacity, or 1 if it is unknown.
    pub fn share(&self, store: StoreId) -> f64 {
        match self.stores.get(&store).map_or(0, |heard| heard.info.capacity) {
            0 => 1.0,
            capacity => capacity as f64 / (self.capacities.bytes / self.capacities.stores) as f64,
        }
    }

    /// Returns the replica totals across all stores.
    pub fn total(&self) -> Load {
        self.total
    }

    /// Asserts that the loads count each replica exactly once. A wrong load only affects balancing, so release builds
    /// skip the check.
    pub(super) fn assert_invariants(&self) {
        debug_assert_eq!(self.total.replicas, self.held.len(), "the loads count replicas that no heartbeat names");
    }

    /// Returns the heartbeats of the shards with a replica on `store`, in order of shard id.
    pub fn held_by(&self, store: StoreId) -> impl Iterator<Item = &ShardHeartbeat> {
        self.held.of(store).map(|shard| &self.shards[&shard])
    }

    /// Returns the heartbeats of the shards whose leader is on `store`, in order of shard id.
    pub fn led_by(&self, store: StoreId) -> impl Iterator<Item = &ShardHeartbeat> {
        self.led.of(store).map(|shard| &self.shards[&shard])
    }

    /// Returns the store heartbeats that arrived since the last call, and marks them as saved.
    pub fn heard_since_save(&mut self) -> Vec<StoreInfo> {
        let unsaved = self.stores.values_mut().filter(|store| !store.saved);
        unsaved
            .map(|store| {
                store.saved = true;
                store.info.clone()
            })
            .collect()
    }

    /// Returns the time since the store's last heartbeat. Without one, counts from the store's registration or this
    /// leader's election, whichever is later.
    pub fn silence(&self, store: StoreId, now: Instant) -> Duration {
        let heard = self.stores.get(&store).map(|heard| heard.at).or_else(|| self.registered.get(&store).copied());
        now.since(heard.map_or(self.since, |at| at.max(self.since)))
    }

    /// Whether this leader has received a recent heartbeat from the store. A store stops being alive after missing
    /// several.
    pub fn is_alive(&self, store: StoreId, now: Instant) -> bool {
        let heard = self.stores.get(&store);
        heard.is_some_and(|heard| now.since(heard.at) <= heard.info.silence_max())
    }
}

/// Records the voters that a shard has gained and lost since the descriptor `before`, updating each store's progress
/// time and the space it is about to free.
fn note_moves(stores: &mut BTreeMap<StoreId, HeardStore>, before: &Shard, heartbeat: &ShardHeartbeat) {
    let after = &heartbeat.route.shard;
    for arrived in after.voters().filter(|peer| !before.peers.contains(peer)) {
        if let Some(heard) = stores.get_mut(&arrived.store) {
            heard.unstuck_at = heard.at;
        }
    }
    for removed in before.voters().filter(|peer| after.peer(peer.replica).is_none()) {
        if let Some(heard) = stores.get_mut(&removed.store) {
            // The removal happened up to one heartbeat interval after the store's last heartbeat.
            let until = heard.at + heard.info.heartbeat().saturating_add(FREED_WITHIN);
            heard.freeing = Freeing { bytes: heard.freeing.bytes.saturating_add(heartbeat.size), until };
        }
    }
}

fn is_stale(new: &ShardRoute, known: &ShardRoute) -> bool {
    new.shard.epoch.is_older_than(known.shard.epoch) || new.shard.epoch == known.shard.epoch && new.term < known.term
}

/// Returns the stores that host the shard's replicas.
fn stores(route: &ShardRoute) -> impl Iterator<Item = StoreId> {
    route.shard.peers.iter().map(|peer| peer.store)
}
