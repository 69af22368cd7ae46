//! The running cluster as Prophet's leader knows it from heartbeats since it leads.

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

/// A store has swept the rows of a removed replica within this time, and counts their space as free.
const FREED_WITHIN: Duration = Duration::from_secs(15);

/// The last heartbeat of a store.
#[derive(Clone, Debug)]
pub struct HeardStore {
    /// The store's report.
    pub info: StoreInfo,
    /// Its quarantined replicas, ascending. The id is zero where the store cannot read it.
    pub quarantined: Vec<(ShardId, ReplicaId)>,
    /// Its replicas with data that know no leader, ascending.
    pub leaderless: Vec<Leaderless>,
    /// The rows that it has kept of former replicas, by their keys.
    pub remnants: Vec<Leaderless>,
    /// Shards that Prophet sought data of, and that have none there.
    pub without: Vec<ShardId>,
    /// Bytes of the new replicas that were on their way there at that time, or were ordered since.
    pub(super) incoming_bytes: u64,
    /// The last heartbeat at which no replica was on its way there, or after which one has arrived.
    pub(super) unstuck_at: Instant,
    /// The space of removed replicas that its heartbeats do not show as free yet.
    pub(super) freeing: Freeing,
    /// The free bytes that it has lost since the heartbeat before.
    pub(super) newly_used: u64,
    /// The time of the heartbeat.
    pub at: Instant,
    /// The time of the first heartbeat of this incarnation.
    pub(super) first_at: Instant,
    saved: bool,
}

/// Space that a store is about to free.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Freeing {
    pub bytes: u64,
    /// New writes may take the space before a heartbeat shows it, so it is not expected after this time.
    until: Instant,
}

impl HeardStore {
    /// The space that is still being freed when the next heartbeat reports `available` bytes.
    fn still_freeing(&self, available: u64, now: Instant) -> Freeing {
        let freed = available.saturating_sub(self.info.available);
        let bytes = if now < self.freeing.until { self.freeing.bytes.saturating_sub(freed) } else { 0 };
        Freeing { bytes, ..self.freeing }
    }
}

/// The replicas on a store, by the shards' heartbeats.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Load {
    /// The number of replicas.
    pub replicas: u64,
    /// Their bytes of keys and values.
    pub bytes: u64,
    /// The number of leaders.
    pub leaders: u64,
    /// The number of learners that have not caught up.
    pub pending: u64,
}

/// The sum of the capacities of the stores that have measured their disks.
#[derive(Clone, Copy, Debug, Default)]
struct Capacities {
    bytes: u128,
    stores: u128,
}

impl Capacities {
    /// A store reports the capacity `new` in place of `old`. Zero is none.
    fn replace(&mut self, old: u64, new: u64) {
        self.bytes = self.bytes + u128::from(new) - u128::from(old);
        self.stores = self.stores + u128::from(new > 0) - u128::from(old > 0);
    }
}

/// All heartbeats, and the decisions that follow from them.
#[derive(Clone, Debug, Default)]
pub struct ClusterView {
    /// The time at which this member began to lead.
    pub since: Instant,
    /// The last heartbeats of stores.
    pub stores: BTreeMap<StoreId, HeardStore>,
    /// The last heartbeats of shards.
    pub shards: BTreeMap<ShardId, ShardHeartbeat>,
    /// The times of the last heartbeats of shards.
    pub shards_heard: BTreeMap<ShardId, Instant>,
    /// The operators.
    pub operators: Operators,
    /// Shards that something is wrong with and that cannot be repaired now, with the reason.
    pub blocked: BTreeMap<ShardId, String>,
    /// The fewest voters of any shard, once all have gone on after a restore.
    pub fewest_voters: usize,
    /// Decisions about stores with their times, the latest first.
    pub decisions: VecDeque<(Instant, String)>,
    /// The stores that this leader has registered, with the times. They were not silent before.
    pub(super) registered: BTreeMap<StoreId, Instant>,
    /// The ids that this leader has lately given to splits, with the times. Their shards may be yet to report.
    pub(super) split_ids: BTreeMap<ShardId, Instant>,
    /// The requests of shards.
    pub(super) traffic: Traffic,
    /// The slow stores.
    pub(super) conditions: Conditions,
    /// The merges that are ordered, and the shards that they have ended.
    pub(super) merges: Merges,
    /// The shards that stores share.
    pub(super) partners: Partners,
    loads: BTreeMap<StoreId, Load>,
    /// The sum of all loads.
    total: Load,
    capacities: Capacities,
    /// Shards under the stores of their replicas.
    held: ByStore,
    /// Shards under the stores of their leaders.
    led: ByStore,
}

impl ClusterView {
    /// A view without heartbeats.
    pub fn new(now: Instant) -> ClusterView {
        ClusterView { since: now, ..ClusterView::default() }
    }

    /// A store's heartbeat. True if other replicas than before are quarantined.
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

    /// As [`Self::is_quarantined`], but only if the store could name the replica.
    pub fn is_quarantined_known(&self, shard: ShardId, peer: &Peer) -> bool {
        let heard = self.stores.get(&peer.store);
        heard.is_some_and(|heard| heard.quarantined.binary_search(&(shard, peer.replica)).is_ok())
    }

    /// A shard's heartbeat. False if it is older than the last one by epoch or term.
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

    /// The shard has ended.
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

    /// The replicas on `store`.
    pub fn load(&self, store: StoreId) -> Load {
        self.loads.get(&store).copied().unwrap_or_default()
    }

    /// The bytes of the shard; 0 if it has not reported.
    pub(super) fn size(&self, shard: ShardId) -> u64 {
        self.shards.get(&shard).map_or(0, |heartbeat| heartbeat.size)
    }

    /// The capacity of `store` as a multiple of the average one; 1 if it is not known.
    pub fn share(&self, store: StoreId) -> f64 {
        match self.stores.get(&store).map_or(0, |heard| heard.info.capacity) {
            0 => 1.0,
            capacity => capacity as f64 / (self.capacities.bytes / self.capacities.stores) as f64,
        }
    }

    /// The replicas on all stores.
    pub fn total(&self) -> Load {
        self.total
    }

    /// The loads count each replica once. A wrong load costs balance only, so no release build ends for it.
    pub(super) fn assert_invariants(&self) {
        debug_assert_eq!(self.total.replicas, self.held.len(), "the loads count replicas that no heartbeat names");
    }

    /// The heartbeats of the shards with a replica on `store`, ascending.
    pub fn held_by(&self, store: StoreId) -> impl Iterator<Item = &ShardHeartbeat> {
        self.held.of(store).map(|shard| &self.shards[&shard])
    }

    /// The heartbeats of the shards with their leader on `store`, ascending.
    pub fn led_by(&self, store: StoreId) -> impl Iterator<Item = &ShardHeartbeat> {
        self.led.of(store).map(|shard| &self.shards[&shard])
    }

    /// Heartbeats since the last call.
    pub fn heard_since_save(&mut self) -> Vec<StoreInfo> {
        let unsaved = self.stores.values_mut().filter(|store| !store.saved);
        unsaved
            .map(|store| {
                store.saved = true;
                store.info.clone()
            })
            .collect()
    }

    /// The time since the store's last heartbeat, since its registration, or since this member leads.
    pub fn silence(&self, store: StoreId, now: Instant) -> Duration {
        let heard = self.stores.get(&store).map(|heard| heard.at).or_else(|| self.registered.get(&store).copied());
        now.since(heard.map_or(self.since, |at| at.max(self.since)))
    }

    /// Whether the store has not missed several heartbeats.
    pub fn is_alive(&self, store: StoreId, now: Instant) -> bool {
        let heard = self.stores.get(&store);
        heard.is_some_and(|heard| now.since(heard.at) <= heard.info.silence_max())
    }
}

/// Notes the voters that a shard has gained and lost since it had the descriptor `before`.
fn note_moves(stores: &mut BTreeMap<StoreId, HeardStore>, before: &Shard, heartbeat: &ShardHeartbeat) {
    let after = &heartbeat.route.shard;
    for arrived in after.voters().filter(|peer| !before.peers.contains(peer)) {
        if let Some(heard) = stores.get_mut(&arrived.store) {
            heard.unstuck_at = heard.at;
        }
    }
    for removed in before.voters().filter(|peer| after.peer(peer.replica).is_none()) {
        if let Some(heard) = stores.get_mut(&removed.store) {
            // The removal was up to one interval after the store's heartbeat.
            let until = heard.at + heard.info.heartbeat().saturating_add(FREED_WITHIN);
            heard.freeing = Freeing { bytes: heard.freeing.bytes.saturating_add(heartbeat.size), until };
        }
    }
}

fn is_stale(new: &ShardRoute, known: &ShardRoute) -> bool {
    new.shard.epoch.is_older_than(known.shard.epoch) || new.shard.epoch == known.shard.epoch && new.term < known.term
}

/// The stores of the shard's replicas.
fn stores(route: &ShardRoute) -> impl Iterator<Item = StoreId> {
    route.shard.peers.iter().map(|peer| peer.store)
}
