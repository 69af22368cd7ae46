//! Store-level liveness: stores monitor each other, so that quiesced raft groups need no heartbeats.
//!
//! A store sends an "alive" message to every store with which it shares a shard, at the raft heartbeat interval. A
//! store that is silent for an election timeout is considered lost. The quiesced groups whose leader is on either store
//! then wake up, and followers of a lost leader campaign immediately. When the store returns, all groups that the two
//! stores share wake up, because the returning store may have missed entries.

use std::collections::{BTreeMap, BTreeSet, btree_map::Entry};

use super::{Send, Store};
use crate::{
    log,
    raft::Group,
    shard::KvMachine,
    types::{ClusterVersion, ShardId, StoreId},
    wire::StoreInfo,
};

/// How many times per election timeout the set of peer stores is recomputed.
const PEER_REFRESHES_PER_ELECTION_TIMEOUT: u64 = 2;

/// The number of election timeouts between two calls of [`Store::remind_silent_stores`].
const ELECTION_TIMEOUTS_PER_REMINDER: u64 = 10;

/// Tracks the liveness of the stores that share a shard with this one.
#[derive(Default)]
pub(super) struct PeerStoreLiveness {
    /// The number of ticks since this store started.
    pub ticks_since_start: u64,
    stores_sharing_a_shard: BTreeSet<StoreId>,
    /// The peer stores from which an "alive" message has arrived since this store last sent its own.
    recent_alive_message_senders: BTreeSet<StoreId>,
    /// Stores that were sent this node's wall clock since the last tick.
    wall_clock_recipients: BTreeSet<StoreId>,
    /// The tick at which each peer store last sent a message, or at which it became a peer.
    last_contact_tick: BTreeMap<StoreId, u64>,
    /// The stores that have recently begun to share a shard with this one, and from which no message has arrived yet.
    awaiting_first_contact: BTreeSet<StoreId>,
    /// Peer stores that have been silent for an election timeout.
    pub silent_stores: BTreeSet<StoreId>,
    /// The node name of each store, for log messages.
    names: BTreeMap<StoreId, String>,
}

impl PeerStoreLiveness {
    /// Returns each peer store, and whether messages from it are arriving. A new peer is omitted until it has either
    /// sent a message or timed out.
    pub fn reachability(&self) -> Vec<(StoreId, bool)> {
        let known = self
            .stores_sharing_a_shard
            .iter()
            .filter(|store| !self.awaiting_first_contact.contains(store) || self.silent_stores.contains(store));
        known.map(|store| (*store, !self.silent_stores.contains(store))).collect()
    }

    /// Returns the stores that share a shard with this one.
    pub fn stores_sharing_a_shard(&self) -> impl Iterator<Item = StoreId> {
        self.stores_sharing_a_shard.iter().copied()
    }

    fn name_of(&self, store: StoreId) -> String {
        self.names.get(&store).cloned().unwrap_or_else(|| store.to_string())
    }
}

impl Store {
    /// Records the node names of `stores`, for use in log messages.
    pub fn record_store_names<'a>(&mut self, stores: impl IntoIterator<Item = &'a StoreInfo>) {
        self.peers.liveness.names.extend(stores.into_iter().map(|store| (store.id, store.full_name())));
    }

    /// Records that a message from `store` arrived. If that store was considered lost, wakes the groups shared with it.
    pub(super) fn record_contact(&mut self, store: StoreId) {
        self.peers.liveness.last_contact_tick.insert(store, self.peers.liveness.ticks_since_start);
        self.peers.liveness.awaiting_first_contact.remove(&store);
        if self.peers.liveness.silent_stores.remove(&store) {
            log::info!(store = self.peers.liveness.name_of(store), "a store answers again");
            self.with_each_active_group(|group| wake_if_affected(group, store, WakeReason::Reconnected));
        }
    }

    /// Sends "alive" messages to the peer stores when due, and detects the peers that have gone silent.
    pub(super) fn tick_peer_stores(&mut self) {
        self.peers.liveness.ticks_since_start += 1;
        self.peers.liveness.wall_clock_recipients.clear();
        let ticks = self.peers.liveness.ticks_since_start;
        let timeout = self.cx.config.group.election_ticks as u64;
        if ticks.is_multiple_of((timeout / PEER_REFRESHES_PER_ELECTION_TIMEOUT).max(1)) {
            self.refresh_stores_sharing_a_shard();
        }
        if ticks.is_multiple_of(self.cx.config.group.heartbeat_ticks as u64) {
            // A replica without data does not know its peers, but they still expect "alive" messages from this store.
            // So while this store has such a replica, it also sends them to every store from which it has just received
            // one.
            let lacks_peers = self.replicas.awaits_data();
            let callers = self
                .peers
                .liveness
                .recent_alive_message_senders
                .iter()
                .filter(|store| lacks_peers && !self.peers.liveness.stores_sharing_a_shard.contains(store));
            let messages: Vec<_> = self
                .peers
                .liveness
                .stores_sharing_a_shard
                .iter()
                .chain(callers)
                .map(|to| self.alive_message(*to))
                .collect();
            self.cx.pending_output.send_before_commit.extend(messages);
            self.peers.liveness.recent_alive_message_senders.clear();
        }
        let silent = |store: &&StoreId| {
            ticks - self.peers.liveness.last_contact_tick.get(*store).copied().unwrap_or(ticks) > timeout
        };
        let lost: Vec<_> = self.peers.liveness.stores_sharing_a_shard.iter().filter(silent).copied().collect();
        for store in lost {
            if self.peers.liveness.silent_stores.insert(store) {
                log::warn!(
                    store = self.peers.liveness.name_of(store),
                    "a store is silent: others lead its shards soon"
                );
                self.with_each_active_group(|group| wake_if_affected(group, store, WakeReason::PeerStoreLost));
            }
        }
        if ticks.is_multiple_of(timeout * ELECTION_TIMEOUTS_PER_REMINDER) {
            self.remind_silent_stores();
        }
    }

    /// For each silent store, wakes one quiesced leader whose replica on that store has acknowledged nothing.
    ///
    /// A store that missed a split has no replica of the new shard. The store may then know of no shard that it shares
    /// with this one, and send no "alive" message after it returns. The leader's heartbeat creates the missing replica,
    /// whose response wakes the other groups.
    fn remind_silent_stores(&mut self) {
        let mut left = self.peers.liveness.silent_stores.clone();
        if left.is_empty() {
            return;
        }
        self.with_each_active_group(|group| {
            let peers = group.machine().map_or(&[][..], |machine| &machine.shard().peers);
            let mut unheard = peers.iter().filter(|peer| group.has_acknowledged_nothing(peer.replica));
            let must_wake = group.is_quiesced() && unheard.any(|peer| left.remove(&peer.store));
            if must_wake {
                group.wake();
            }
            must_wake
        });
    }

    fn alive_message(&self, to: StoreId) -> Send {
        Send::StoreAlive {
            to,
            without: self.replicas.quarantined_shards_shared_with(to),
            wall_clock: self.unix_millis_to_announce(),
        }
    }

    fn unix_millis_to_announce(&self) -> Option<u64> {
        let may_send = self.cx.cluster_version >= ClusterVersion::RELEASE_0_2_0;
        self.jobs.ttl_scheduler.wall_clocks.estimate_unix_millis(self.cx.store_id, self.cx.now).filter(|_| may_send)
    }

    /// Sends `store` an extra "alive" message that carries this node's wall-clock time. Does so at most once per tick
    /// for each store.
    pub(super) fn send_wall_clock(&mut self, store: StoreId) {
        if self.unix_millis_to_announce().is_some() && self.peers.liveness.wall_clock_recipients.insert(store) {
            self.cx.pending_output.send_before_commit.push(self.alive_message(store));
        }
    }

    fn refresh_stores_sharing_a_shard(&mut self) {
        let shards = self.replicas.groups().filter_map(|(_, group)| group.machine()).map(|machine| machine.shard());
        let peers = shards.flat_map(|shard| shard.peers.iter().map(|peer| peer.store));
        let all = peers.chain(self.replicas.stores_of_quarantined_peers());
        let neighbours: BTreeSet<_> = all.filter(|store| *store != self.cx.store_id).collect();
        let ticks = self.peers.liveness.ticks_since_start;
        for store in &neighbours {
            if let Entry::Vacant(entry) = self.peers.liveness.last_contact_tick.entry(*store) {
                entry.insert(ticks);
                self.peers.liveness.awaiting_first_contact.insert(*store);
            }
        }
        self.peers.liveness.awaiting_first_contact.retain(|store| neighbours.contains(store));
        self.peers.liveness.last_contact_tick.retain(|store, _| neighbours.contains(store));
        self.peers.liveness.silent_stores.retain(|store| neighbours.contains(store));
        self.peers.liveness.stores_sharing_a_shard = neighbours;
    }

    /// Handles a broken connection to `store`. Leaders switch their followers on that store from replicating to
    /// probing.
    pub(super) fn on_store_unreachable(&mut self, store: StoreId) {
        self.with_each_active_group(|group| {
            let is_woken = wake_if_affected(group, store, WakeReason::Unreachable);
            let peer = group.machine().and_then(|machine| machine.shard().peer_on(store)).copied();
            if let Some(peer) = peer.filter(|_| group.is_leader()) {
                group.report_unreachable(peer.replica);
            }
            is_woken
        });
    }

    /// Handles the news that nothing listens at the address of `store`. Voters whose leader was there campaign
    /// immediately, instead of waiting for an election timeout.
    pub(super) fn on_store_exited(&mut self, store: StoreId) {
        // The store was already marked unreachable when its connection broke. Mark it again, because messages that were
        // still in flight may have arrived since then and cleared the mark.
        self.on_store_unreachable(store);
        self.with_each_active_group(|group| group.on_store_down(store));
    }

    /// Makes all quiesced leaders verify that a quorum still responds in time. Called after a leader on this store
    /// stepped down because its quorum responded too slowly. The quiesced leaders may have the same problem, but send
    /// no heartbeats that would reveal it.
    pub(super) fn check_quiesced_leaderships(&mut self) {
        self.with_each_active_group(|group| {
            let must_check = group.is_quiesced() && group.is_leader();
            if must_check {
                group.check_leadership();
            }
            must_check
        });
    }

    /// Handles an "alive" message from `store`. `without` lists the shards whose replica on that store is quarantined.
    pub(super) fn on_alive_message(&mut self, store: StoreId, without: Vec<ShardId>, wall_clock: Option<u64>) {
        self.record_contact(store);
        if let Some(unix_millis) = wall_clock {
            self.jobs.ttl_scheduler.wall_clocks.record(store, unix_millis, self.cx.now);
        }
        self.peers.liveness.recent_alive_message_senders.insert(store);
        for shard in without {
            if self.with_group(shard, |group| wake_if_affected(group, store, WakeReason::PeerStoreLost)) == Some(true) {
                self.cx.dirty_shards.insert(shard);
            }
        }
    }
}

/// The event at a peer store for which a quiesced raft group is woken.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WakeReason {
    /// The peer store has been silent for an election timeout, or its replica of the shard is quarantined.
    PeerStoreLost,
    /// The connection to the peer store broke.
    Unreachable,
    /// The peer store was considered lost, and is responding again.
    Reconnected,
}

/// Wakes `group` if the event at `store` affects it, and returns whether it did.
///
/// If the leader was on `store` and is lost, the local replica campaigns. If the local replica and the one on `store`
/// are both followers, the group stays quiesced and leaves the matter to the leader: two followers that lost contact
/// with each other would otherwise wake, get no heartbeat from their quiesced leader, and elect a new one. The
/// exception is `WakeReason::Reconnected`, which wakes every replica, since a follower may be the only one to notice
/// that `store` is back.
fn wake_if_affected(group: &mut Group<KvMachine>, store: StoreId, reason: WakeReason) -> bool {
    let peer = group.machine().and_then(|machine| machine.shard().peer_on(store));
    let Some(peer) = peer.copied() else { return false };
    let is_peer_leader = group.leader_and_term().0 == peer.replica;
    // If the leader's store is silent or its replica is quarantined, campaign even if the group is not quiesced. A
    // request may have woken the group just now, in which case its election timer has barely started.
    if is_peer_leader && reason == WakeReason::PeerStoreLost {
        group.wake_to_campaign();
        return true;
    }
    let must_wake = group.is_quiesced() && (is_peer_leader || group.is_leader() || reason == WakeReason::Reconnected);
    if must_wake {
        group.wake();
    }
    must_wake
}
