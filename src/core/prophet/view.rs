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
    types::{Instant, Peer, PeerRole, ReplicaId, ShardId, ShardRoute, StoreId},
    wire::{Leaderless, ShardHeartbeat, StoreHeartbeat, StoreInfo},
};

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
    /// The time of the heartbeat.
    pub at: Instant,
    /// The time of the first heartbeat of this incarnation.
    pub(super) first_at: Instant,
    saved: bool,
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
        let incoming_bytes = incoming.filter_map(|(shard, _)| self.shards.get(&shard)).map(|shard| shard.size).sum();
        let heard = HeardStore {
            info,
            quarantined,
            leaderless,
            remnants: Vec::new(),
            without,
            incoming_bytes,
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

fn is_stale(new: &ShardRoute, known: &ShardRoute) -> bool {
    new.shard.epoch.is_older_than(known.shard.epoch) || new.shard.epoch == known.shard.epoch && new.term < known.term
}

/// The stores of the shard's replicas.
fn stores(route: &ShardRoute) -> impl Iterator<Item = StoreId> {
    route.shard.peers.iter().map(|peer| peer.store)
}
