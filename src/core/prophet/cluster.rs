//! The cluster as checkers and schedulers see it: decisions about stores, heartbeats, settings. Nothing changes while a
//! question is answered.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::{ClusterView, operator::Kind, places::place, view::HeardStore};
use crate::{
    config::ClusterSettings,
    planted,
    types::{Instant, Peer, PeerRole, ReplicaId, Shard, ShardId, StoreId},
    wire::{ShardHeartbeat, StoreInfo, StoreState},
};

/// A replica that arrives takes about so much disk space for each byte of its rows: they pass the journal, and leave
/// their pages half empty.
const DISK_BYTES_PER_BYTE: u64 = 3;

/// A restore leaves this part of a disk free beyond its reserve, so that the store still takes writes.
const SPARED_PART: u64 = 100;

/// Bytes. The snapshot of a smaller replica does not count for `max-snapshot-count`.
const SMALL_BYTES: u64 = 1 << 20;

/// A new replica waits for a busy store until none has arrived there for this time. A limit on the wait itself would
/// put most shards of a long drain into other zones.
const STUCK_AFTER: Duration = Duration::from_secs(60);

/// How full a store's disk is, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Space {
    /// Up to `high-space-ratio`.
    Ample,
    /// Up to `low-space-ratio`.
    Tight,
    Full,
}

/// The strongest reason against leaders on a store. A leadership goes to a store with a weaker one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Handicap {
    None,
    /// It lacks the labels of `prefer-leaders`.
    Elsewhere,
    Slow,
    /// `avoid-leaders` names it.
    Avoided,
    /// A read may meet a damaged page, and end the node.
    Damaged,
    Full,
}

impl Handicap {
    /// The reason in words, for a store that has it.
    pub fn of(self, store: StoreId) -> String {
        match self {
            Handicap::None => format!("{store} may lead"),
            Handicap::Elsewhere => format!("{store} lacks the labels of prefer-leaders"),
            Handicap::Slow => format!("{store} is slow"),
            Handicap::Avoided => format!("{store} is named in avoid-leaders"),
            Handicap::Damaged => format!("{store} has a damaged file"),
            Handicap::Full => format!("the disk of {store} is full"),
        }
    }
}

/// The input of all decisions.
#[derive(Clone, Copy)]
pub struct Cluster<'a> {
    /// The settings of the cluster.
    pub settings: &'a ClusterSettings,
    /// All stores with the decisions about them.
    pub stores: &'a BTreeMap<StoreId, StoreInfo>,
    /// The number of places of the stores in use by no location label, by the first, by the first two, and so on. If it
    /// is empty, decisions take longer.
    pub places: &'a [usize],
    /// The fewest voters of any shard, while shards are regaining their replicas after a restore from snapshots. It has
    /// destroyed all but one of each, and the disks held them before, so `low-space-ratio` does not keep them away.
    pub restoring_from: Option<usize>,
    /// The heartbeats.
    pub view: &'a ClusterView,
    /// The time of the decision.
    pub now: Instant,
}

impl Cluster<'_> {
    /// The decision about a store.
    pub fn state(&self, store: StoreId) -> StoreState {
        self.stores.get(&store).map_or(StoreState::Removed, |store| store.state)
    }

    /// Whether the store has sent a heartbeat lately.
    pub fn is_alive(&self, store: StoreId) -> bool {
        self.view.is_alive(store, self.now)
    }

    /// Stores that are Up and alive.
    pub fn usable(&self) -> impl Iterator<Item = StoreId> {
        let up = self.stores.iter().filter(|(_, info)| info.state == StoreState::Up);
        up.map(|(store, _)| *store).filter(|store| self.is_alive(*store))
    }

    /// The setting that forbids another operator of this kind now.
    pub fn limit_reached(&self, kind: Kind) -> Option<&'static str> {
        let running = |kinds: &[Kind]| kinds.iter().map(|kind| self.view.operators.count(*kind)).sum::<u64>();
        let (key, limit, running) = match kind {
            Kind::Repair => ("replica-schedule-limit", self.settings.repair_limit, running(&[kind])),
            Kind::BalanceLeaders => ("leader-schedule-limit", self.settings.leader_limit, running(&[kind])),
            Kind::BalanceShards | Kind::Location => {
                let both = running(&[Kind::BalanceShards, Kind::Location]);
                ("resource-schedule-limit", self.settings.shard_limit, both)
            }
            Kind::Admin => return None,
        };
        (running >= limit).then_some(key)
    }

    /// The reason why an operator that is needed for `reason` cannot begin now, if a limit forbids it.
    pub fn limited(&self, kind: Kind, reason: &str) -> Option<String> {
        self.limit_reached(kind).map(|limit| format!("{reason}; {limit} operators are under way"))
    }

    /// The reason why `peer` cannot stay, if there is one.
    pub fn trouble(&self, heartbeat: &ShardHeartbeat, peer: &Peer) -> Option<String> {
        let (replica, store) = (peer.replica, peer.store);
        match self.state(store) {
            StoreState::Draining => Some(format!("{store} is drained")),
            state @ (StoreState::Down | StoreState::Lost | StoreState::Removed) => {
                Some(format!("{store} is {}", state.name()))
            }
            StoreState::Up if self.view.is_quarantined(heartbeat.route.shard.id, peer) => {
                Some(format!("{replica} on {store} is quarantined"))
            }
            StoreState::Up => heartbeat
                .silence(replica)
                .filter(|silent| *silent >= self.settings.max_peer_down_time)
                .map(|silent| format!("{replica} on {store} has been silent for {silent:.1?}")),
        }
    }

    /// How full the store's disk would be with the bytes that `free` gives. One that is not measured counts as empty.
    fn space_if(&self, store: StoreId, free: impl FnOnce(&HeardStore, u64) -> u64) -> Space {
        let Some(heard) = self.view.stores.get(&store).filter(|heard| heard.info.capacity > 0) else {
            return Space::Ample;
        };
        let StoreInfo { capacity, available, .. } = heard.info;
        match 1.0 - free(heard, available.min(capacity)) as f64 / capacity as f64 {
            used if used > self.settings.low_space_ratio => Space::Full,
            used if used > self.settings.high_space_ratio => Space::Tight,
            _ => Space::Ample,
        }
    }

    /// How full the store's disk is, by its last heartbeat.
    pub(super) fn space(&self, store: StoreId) -> Space {
        self.space_if(store, |_, available| available)
    }

    /// How full it will be with a new replica of `bytes`, and those that are on their way.
    pub(super) fn space_with(&self, store: StoreId, bytes: u64) -> Space {
        self.space_if(store, |heard, available| available.saturating_sub(needed_bytes(heard, bytes)))
    }

    /// Whether the store stays full after it has freed the space of the replicas that are leaving, or have just left.
    pub(super) fn must_shed(&self, store: StoreId) -> bool {
        let free = |heard: &HeardStore, available: u64| {
            let going = self.view.operators.going(store).map(|shard| self.view.size(shard));
            // Disks may fill at the same moment, so the takers get one heartbeat to say so too.
            going.chain([heard.freeing.bytes, heard.newly_used]).fold(available, u64::saturating_add)
        };
        self.space_if(store, free) == Space::Full
    }

    /// The load of a store in replicas of average size, half by their number and half by their bytes, divided by its
    /// [share](ClusterView::share) of the capacity. Replicas on their way to it count, and those that will leave do not.
    pub fn score(&self, store: StoreId) -> f64 {
        let load = self.view.load(store);
        let held = (load.replicas as f64 + load.bytes as f64 / self.average_bytes()) / 2.0;
        // A small replica may have grown when it arrives.
        let weight = |shard| self.weight(self.view.size(shard)).max(1.0);
        let coming: f64 = self.view.operators.coming(store).map(weight).sum();
        let going: f64 = self.view.operators.going(store).map(weight).sum();
        (held + coming - going) / self.view.share(store)
    }

    /// The score of a store with a new replica of this weight. An empty disk that is tiny has a high one.
    pub(super) fn score_with(&self, store: StoreId, weight: f64) -> f64 {
        self.score(store) + weight / self.view.share(store)
    }

    /// The load of one replica with this size.
    pub fn weight(&self, bytes: u64) -> f64 {
        (1.0 + bytes as f64 / self.average_bytes()) / 2.0
    }

    fn average_bytes(&self) -> f64 {
        let total = self.view.total();
        (total.bytes as f64 / total.replicas.max(1) as f64).max(1.0)
    }

    /// The labels by which replicas are kept apart. Without the setting, `places` has a count by a first label only if
    /// all stores have a zone.
    pub fn location_labels(&self) -> &[String] {
        self.settings.placement_labels(self.places.len() > 1)
    }

    /// By how many location labels `store` differs from the nearest of `others`. The first label counts most.
    pub fn isolation(&self, store: StoreId, others: impl Iterator<Item = StoreId>) -> usize {
        let labels = self.location_labels().len();
        let shared = |other| self.place_of(store).zip(self.place_of(other)).take_while(|(a, b)| a == b).count();
        others.map(|other| labels - shared(other)).min().unwrap_or(labels)
    }

    /// Whether a store in use may be further from `others` than one with this isolation, which shares its first labels
    /// with the nearest of them. By these labels the better store is in a place where none of them is. Each heartbeat
    /// of a shard asks, so this only compares the numbers of places.
    pub fn may_be_further(&self, isolation: usize, others: impl Iterator<Item = StoreId>) -> bool {
        let labels = self.location_labels().len() - isolation;
        if labels == 0 {
            return false;
        }
        let taken: BTreeSet<Vec<_>> = others.map(|store| self.place_of(store).take(labels).collect()).collect();
        self.places.get(labels).is_none_or(|places| taken.len() < *places)
    }

    /// The values of the location labels of `store`.
    pub fn place_of(&self, store: StoreId) -> impl Iterator<Item = Option<&str>> {
        place(self.location_labels(), self.stores.get(&store))
    }

    /// The best store for a new replica of `shard` after `leaving` has gone, or the reason why there is none. There is
    /// none while a store that is further from the other replicas is only busy.
    pub fn place(&self, shard: &Shard, leaving: Option<ReplicaId>) -> Result<StoreId, String> {
        let stay = || shard.peers.iter().filter(|peer| Some(peer.replica) != leaving).map(|peer| peer.store);
        let (mut fit, mut unfit) = (Vec::new(), BTreeMap::new());
        for store in self.stores.keys().copied() {
            match self.unfit(shard, store) {
                Some(why) => drop(unfit.insert(store, why)),
                None => fit.push(store),
            }
        }
        let size = self.view.size(shard.id);
        let ranked = fit.into_iter().map(|store| {
            let rank = (self.isolation(store, stay()), Reverse(self.space_with(store, size)));
            (rank, self.score_with(store, self.weight(size)), store)
        });
        let Some(((isolation, _), _, best)) =
            ranked.max_by(|a, b| a.0.cmp(&b.0).then(b.1.total_cmp(&a.1)).then(b.2.cmp(&a.2)))
        else {
            return Err(format!("no store takes a replica of {}: {}", shard.id, join(&unfit.into_values().collect())));
        };
        let is_awaited = |store| self.isolation(store, stay()) > isolation && self.is_only_busy(shard, store);
        match unfit.into_iter().find(|(store, _)| is_awaited(*store)) {
            Some((store, why)) => Err(format!("it waits for {store}, which keeps its replicas further apart: {why}")),
            None => Ok(best),
        }
    }

    /// Whether a store that takes no replica of `shard` now will do so when others have arrived, or when a new leader of
    /// Prophet has its first heartbeat.
    fn is_only_busy(&self, shard: &Shard, store: StoreId) -> bool {
        let Some(info) = self.stores.get(&store).filter(|_| self.could_hold(shard, store)) else { return false };
        match self.view.stores.get(&store) {
            Some(heard) => {
                let is_receiving = self.closed(store).is_some() && self.is_alive(store);
                is_receiving && heard.at.since(heard.unstuck_at) <= STUCK_AFTER
            }
            None => self.view.silence(store, self.now) <= info.silence_max(),
        }
    }

    /// Whether only a transient obstacle, such as snapshots under way, can keep a new replica of `shard` from `store`.
    pub(super) fn could_hold(&self, shard: &Shard, store: StoreId) -> bool {
        shard.peer_on(store).is_none() && self.state(store) == StoreState::Up && self.has_space_for(shard, store)
    }

    /// Whether `store` could have a new replica in place of its quarantined one.
    pub fn can_renew(&self, store: StoreId) -> bool {
        self.state(store) == StoreState::Up && self.is_alive(store) && !self.is_full(store)
    }

    /// Whether some store without a replica of `shard` will probably take one soon.
    pub fn is_place_likely(&self, shard: &Shard) -> bool {
        self.stores.keys().any(|store| self.could_hold(shard, *store))
    }

    /// Whether the store takes writes, by its last report of free space.
    pub fn takes_writes(&self, store: StoreId) -> bool {
        self.view.stores.get(&store).is_none_or(|heard| heard.info.capacity == 0 || heard.info.available > 0)
    }

    /// The reason against leaders on the store.
    pub(super) fn handicap(&self, store: StoreId) -> Handicap {
        match self.stores.get(&store) {
            _ if !self.takes_writes(store) => Handicap::Full,
            _ if self.view.conditions.has_damaged_file(store) => Handicap::Damaged,
            Some(info) if self.settings.avoid_leaders.contains(&info.name) => Handicap::Avoided,
            _ if self.view.conditions.verdict(store, self.now).is_some() => Handicap::Slow,
            Some(info) if !self.settings.prefers(&info.labels) => Handicap::Elsewhere,
            _ => Handicap::None,
        }
    }

    /// The reason why no leadership may move from `giver` to `taker` for balance, if there is one.
    pub(super) fn bars_balance(&self, giver: StoreId, taker: StoreId) -> Option<Handicap> {
        match self.handicap(taker) {
            handicap if handicap > self.handicap(giver) || handicap >= Handicap::Damaged => Some(handicap),
            _ => self.view.conditions.is_suspect(taker).then_some(Handicap::Slow),
        }
    }

    /// Whether the store has too little space for a new replica.
    pub(super) fn is_full(&self, store: StoreId) -> bool {
        self.space(store) == Space::Full
    }

    /// Whether the store has space for a new replica of `shard`. Two replicas are better than a disk that takes no
    /// writes, so only a restore goes beyond [`Self::is_full`], and only up to the store's reserve.
    pub(super) fn has_space_for(&self, shard: &Shard, store: StoreId) -> bool {
        // The space may not last for all, so each shard gets its second replica before any gets its third.
        let voters = shard.voters().count();
        let regains = self.restoring_from.is_some_and(|fewest| voters <= fewest) && voters < self.settings.max_replicas;
        planted!(RestoreOneReplica, let regains = false);
        let fits = || {
            let needed = |heard: &HeardStore| needed_bytes(heard, self.view.size(shard.id));
            let heard = self.view.stores.get(&store);
            heard.is_some_and(|heard| {
                heard.info.available.saturating_sub(needed(heard)) > heard.info.capacity / SPARED_PART
            })
        };
        !self.is_full(store) || regains && fits()
    }

    /// Replicas of at least `bytes` that are on their way to `store`, or have not caught up there.
    fn snapshots_to(&self, store: StoreId, bytes: u64) -> u64 {
        let is_sent = |shard: ShardId, peer: &Peer| {
            let heartbeat = self.view.shards.get(&shard);
            let counts = heartbeat
                .is_none_or(|heartbeat| heartbeat.size >= bytes && !heartbeat.caught_up.contains(&peer.replica));
            peer.store == store && counts
        };
        let operators = self.view.operators.on(store);
        operators.filter(|(shard, operator)| operator.puts().is_some_and(|peer| is_sent(*shard, peer))).count() as u64
    }

    /// The reason why `store` takes no replica of `shard`, if there is one.
    pub fn unfit(&self, shard: &Shard, store: StoreId) -> Option<String> {
        if shard.peer_on(store).is_some() {
            return Some(format!("{store} has one"));
        }
        if self.view.is_quarantined(shard.id, &Peer { replica: ReplicaId::NONE, store, role: PeerRole::Learner }) {
            return Some(format!("{store} has one that cannot be read, and has not destroyed it yet"));
        }
        self.closed_unless(self.has_space_for(shard, store), store)
    }

    /// The reason why `store` takes no replica of any shard for balance, if there is one.
    pub fn closed(&self, store: StoreId) -> Option<String> {
        self.closed_unless(!self.is_full(store), store)
    }

    fn closed_unless(&self, has_space: bool, store: StoreId) -> Option<String> {
        let (pending, snapshots) = (self.view.load(store).pending, self.snapshots_to(store, SMALL_BYTES));
        let pending = pending.max(self.snapshots_to(store, 0));
        match self.state(store) {
            StoreState::Up if !self.is_alive(store) => Some(format!("{store} is silent")),
            StoreState::Up if !has_space => Some(format!("{store} is full")),
            StoreState::Up if snapshots >= self.settings.max_snapshots => {
                Some(format!("{store} is being sent {snapshots} snapshots already"))
            }
            StoreState::Up if pending >= self.settings.max_pending_peers => {
                Some(format!("{store} has {pending} replicas that lag"))
            }
            StoreState::Up => None,
            other => Some(format!("{store} is {}", other.name())),
        }
    }
}

/// The disk space for a new replica of `bytes`, and for those that are on their way to the store.
fn needed_bytes(heard: &HeardStore, bytes: u64) -> u64 {
    heard.incoming_bytes.saturating_add(bytes).saturating_mul(DISK_BYTES_PER_BYTE)
}

fn join(reasons: &BTreeSet<String>) -> String {
    if reasons.is_empty() {
        return "there is none".into();
    }
    reasons.iter().cloned().collect::<Vec<_>>().join(", ")
}
