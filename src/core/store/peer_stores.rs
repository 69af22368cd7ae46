//! Stores watch each other, so that their quiet groups need no heartbeats.
//!
//! A store sends "alive" to each store with which it shares a shard, as often as a leader sends heartbeats. A store
//! that is silent for an election time-out counts as lost. Then the quiet groups wake whose leader is on one of the two
//! stores, and followers of a lost leader campaign at once. When the store returns, all groups of both wake, since it
//! may lack entries.

use std::collections::{BTreeMap, BTreeSet, btree_map::Entry};

use super::{Send, Store};
use crate::{
    log, planted,
    raft::Group,
    shard::KvMachine,
    types::{ClusterVersion, ShardId, StoreId},
    wire::StoreInfo,
};

/// The set of peer stores is computed this many times in an election time-out.
const LOOK_UPS: u64 = 2;

/// The stores with which this one shares shards.
#[derive(Default)]
pub(super) struct PeerStores {
    /// Ticks of this store.
    pub ticks: u64,
    neighbours: BTreeSet<StoreId>,
    /// Stores that have sent "alive" since this one did.
    callers: BTreeSet<StoreId>,
    /// Stores that got this one's wall clock since the last tick.
    told_in_tick: BTreeSet<StoreId>,
    heard_at: BTreeMap<StoreId, u64>,
    /// New neighbours from which no message has come yet.
    unheard: BTreeSet<StoreId>,
    /// Stores that have been silent for an election time-out.
    pub lost: BTreeSet<StoreId>,
    /// Stores with the names of their nodes, for logs.
    names: BTreeMap<StoreId, String>,
}

impl PeerStores {
    /// Each of the stores, with whether it is heard. A new neighbour is left out until that is known.
    pub fn heard(&self) -> Vec<(StoreId, bool)> {
        planted!(TrustUntriedLink, {
            return self.neighbours().map(|store| (store, !self.lost.contains(&store))).collect();
        });
        let known = self.neighbours.iter().filter(|store| !self.unheard.contains(store) || self.lost.contains(store));
        known.map(|store| (*store, !self.lost.contains(store))).collect()
    }

    /// The stores with which this one shares shards.
    pub fn neighbours(&self) -> impl Iterator<Item = StoreId> {
        self.neighbours.iter().copied()
    }

    fn name_of(&self, store: StoreId) -> String {
        self.names.get(&store).cloned().unwrap_or_else(|| store.to_string())
    }
}

impl Store {
    /// Takes the names of the stores' nodes, for logs.
    pub fn learn_names<'a>(&mut self, stores: impl IntoIterator<Item = &'a StoreInfo>) {
        self.peers.names.extend(stores.into_iter().map(|store| (store.id, store.full_name())));
    }

    /// A message of that store arrived.
    pub(super) fn hear_store(&mut self, store: StoreId) {
        self.peers.heard_at.insert(store, self.peers.ticks);
        self.peers.unheard.remove(&store);
        if self.peers.lost.remove(&store) {
            log::info!(store = self.peers.name_of(store), "a store answers again");
            self.with_each_active_group(|group| wake(group, store, Why::Back));
        }
    }

    /// Sends "alive" to the peer stores, and looks for silent ones.
    pub(super) fn tick_peer_stores(&mut self) {
        self.peers.ticks += 1;
        self.peers.told_in_tick.clear();
        let (ticks, timeout) = (self.peers.ticks, self.config.group.election_ticks as u64);
        if ticks % (timeout / LOOK_UPS).max(1) == 0 {
            self.look_up_neighbours();
        }
        if ticks.is_multiple_of(self.config.group.heartbeat_ticks as u64) {
            // A replica without data does not know its peers, but they know it.
            let lacks_peers = self.replicas.awaits_data();
            let callers =
                self.peers.callers.iter().filter(|store| lacks_peers && !self.peers.neighbours.contains(store));
            let messages: Vec<_> =
                self.peers.neighbours.iter().chain(callers).map(|to| self.alive_message(*to)).collect();
            self.out.send_before_commit.extend(messages);
            self.peers.callers.clear();
        }
        let silent = |store: &&StoreId| ticks - self.peers.heard_at.get(*store).copied().unwrap_or(ticks) > timeout;
        let lost: Vec<_> = self.peers.neighbours.iter().filter(silent).copied().collect();
        for store in lost {
            if self.peers.lost.insert(store) {
                log::warn!(store = self.peers.name_of(store), "a store is silent: others lead its shards soon");
                self.with_each_active_group(|group| wake(group, store, Why::Lost));
            }
        }
    }

    fn alive_message(&self, to: StoreId) -> Send {
        Send::Alive { to, without: self.replicas.quarantined_shared_with(to), wall_clock: self.own_wall_clock() }
    }

    fn own_wall_clock(&self) -> Option<u64> {
        let may_send = self.cluster_version >= ClusterVersion::SAFE_DEFAULTS;
        self.features.ttls.wall_clocks.of_store(self.id, self.now).filter(|_| may_send)
    }

    /// Sends "alive" with the wall clock to `store` ahead of time, at most once between two ticks.
    pub(super) fn send_wall_clock(&mut self, store: StoreId) {
        if self.own_wall_clock().is_some() && self.peers.told_in_tick.insert(store) {
            self.out.send_before_commit.push(self.alive_message(store));
        }
    }

    fn look_up_neighbours(&mut self) {
        let shards = self.replicas.groups().filter_map(|(_, group)| group.machine()).map(|machine| machine.shard());
        let peers = shards.flat_map(|shard| shard.peers.iter().map(|peer| peer.store));
        let all = peers.chain(self.replicas.quarantine_neighbours());
        let neighbours: BTreeSet<_> = all.filter(|store| *store != self.id).collect();
        let ticks = self.peers.ticks;
        for store in &neighbours {
            if let Entry::Vacant(heard_at) = self.peers.heard_at.entry(*store) {
                heard_at.insert(ticks);
                self.peers.unheard.insert(*store);
            }
        }
        self.peers.unheard.retain(|store| neighbours.contains(store));
        self.peers.heard_at.retain(|store, _| neighbours.contains(store));
        self.peers.lost.retain(|store| neighbours.contains(store));
        self.peers.neighbours = neighbours;
    }

    /// A connection to that store broke. Leaders probe their followers there instead of streaming entries to them.
    pub(super) fn unreachable(&mut self, store: StoreId) {
        self.with_each_active_group(|group| {
            let is_woken = wake(group, store, Why::Unreachable);
            let peer = group.machine().and_then(|machine| machine.shard().peer_on(store)).copied();
            if let Some(peer) = peer.filter(|_| group.leads()) {
                group.unreachable(peer.replica);
            }
            is_woken
        });
    }

    /// Nothing listens at the address of that store. Voters whose leader was there ask for votes at once, instead of
    /// after an election time-out.
    pub(super) fn gone(&mut self, store: StoreId) {
        // Its last messages may have arrived after the connection to it broke, and made it seem reachable again.
        self.unreachable(store);
        self.with_each_active_group(|group| group.leader_is_gone(store));
    }

    /// A leader of this store gave up because it was answered too late. The quiet leaders check whether they are
    /// answered in time.
    pub(super) fn check_leaderships(&mut self) {
        self.with_each_active_group(|group| {
            let must_check = group.is_quiet() && group.leads();
            if must_check {
                group.check_leadership();
            }
            must_check
        });
    }

    /// That store runs, but its replicas of these shards are out of service.
    pub(super) fn hear_alive(&mut self, store: StoreId, without: Vec<ShardId>, wall_clock: Option<u64>) {
        self.hear_store(store);
        if let Some(unix_millis) = wall_clock {
            self.features.ttls.wall_clocks.hear(store, unix_millis, self.now);
        }
        self.peers.callers.insert(store);
        for shard in without {
            if self.with_group(shard, |group| wake(group, store, Why::Lost)) == Some(true) {
                self.dirty.insert(shard);
            }
        }
    }
}

/// The reason to wake a quiet group with a replica on another store.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Why {
    /// That store is silent, or its replica is out of service.
    Lost,
    /// A connection to that store broke.
    Unreachable,
    /// That store was lost and has returned.
    Back,
}

/// Wakes a quiet group for a change of another store. Says whether it did. If the replica there led and its store is
/// lost, this one campaigns. If neither of the two leads, the leader must see to it: two followers that miss each other
/// would hear nothing of their quiet leader, and elect another one. Only the return of a store wakes all, since a
/// follower may be the only one to notice it.
fn wake(group: &mut Group<KvMachine>, store: StoreId, why: Why) -> bool {
    let peer = group.machine().and_then(|machine| machine.shard().peer_on(store));
    let Some(peer) = peer.copied() else { return false };
    let is_leader = group.leadership().0 == peer.replica;
    // A request may have woken this follower a moment ago, and it has counted only since then.
    if is_leader && why == Why::Lost {
        group.wake_to_campaign();
        return true;
    }
    let must_wake = group.is_quiet() && (is_leader || group.leads() || why == Why::Back);
    if must_wake {
        group.wake();
    }
    must_wake
}
