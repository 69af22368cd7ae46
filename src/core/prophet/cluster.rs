//! A read-only view of the cluster for checkers and schedulers, combining store states, heartbeats and settings.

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

/// Approximate disk space that a new replica needs per byte of data. Rows are first written to the WAL, and then leave
/// their pages half empty.
const DISK_BYTES_PER_BYTE: u64 = 3;

/// A restore leaves `capacity / SPARED_PART` bytes free on top of a disk's reserve, so that the store still accepts
/// writes.
const SPARED_PART: u64 = 100;

/// Snapshots of replicas smaller than this many bytes do not count towards `max-snapshot-count`.
const SMALL_BYTES: u64 = 1 << 20;

/// How long a busy store may go without completing any incoming replica before placement stops waiting for it. This
/// limits lack of progress rather than the total wait, because a limit on the wait would put most shards of a long
/// drain into other zones.
const STUCK_AFTER: Duration = Duration::from_secs(60);

/// How full a store's disk is, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Space {
    /// Usage is at most `high-space-ratio`.
    Ample,
    /// Usage is above `high-space-ratio`, and at most `low-space-ratio`.
    Tight,
    Full,
}

/// The strongest reason not to place leaders on a store, ordered from mildest to worst. Leaders move to stores with a
/// milder one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Handicap {
    None,
    /// The store lacks the labels in `prefer-leaders`.
    Elsewhere,
    Slow,
    /// The store is listed in `avoid-leaders`.
    Avoided,
    /// The store has a corrupt file. A read that hits a corrupt page would make the node exit.
    Damaged,
    Full,
}

impl Handicap {
    /// Returns a message that explains why `store` should not lead.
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

/// A read-only view of the cluster, on which checkers and schedulers base their decisions.
#[derive(Clone, Copy)]
pub struct Cluster<'a> {
    /// The settings of the cluster.
    pub settings: &'a ClusterSettings,
    /// All registered stores, with their replicated states.
    pub stores: &'a BTreeMap<StoreId, StoreInfo>,
    /// The number of distinct locations among the Up stores: element `n` counts them by the first `n` location labels.
    /// Placement is slower if this is empty.
    pub places: &'a [usize],
    /// The lowest voter count of any shard, while shards are re-replicating after a restore from volume snapshots. The
    /// restore destroyed all but one replica of each shard. The disks held those replicas before, so `low-space-ratio`
    /// must not prevent rebuilding them.
    pub restoring_from: Option<usize>,
    /// The leader's in-memory state, built from heartbeats.
    pub view: &'a ClusterView,
    /// The current time.
    pub now: Instant,
}

impl Cluster<'_> {
    /// Returns the replicated state of `store`. An unknown store counts as Removed.
    pub fn state(&self, store: StoreId) -> StoreState {
        self.stores.get(&store).map_or(StoreState::Removed, |store| store.state)
    }

    /// Whether the store has sent a heartbeat recently.
    pub fn is_alive(&self, store: StoreId) -> bool {
        self.view.is_alive(store, self.now)
    }

    /// Returns the stores that are Up and have sent a heartbeat recently.
    pub fn usable(&self) -> impl Iterator<Item = StoreId> {
        let up = self.stores.iter().filter(|(_, info)| info.state == StoreState::Up);
        up.map(|(store, _)| *store).filter(|store| self.is_alive(*store))
    }

    /// Returns the name of the setting whose limit prevents starting another operator of this kind, if any.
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

    /// If the limit for `kind` is reached, returns a message that explains why the operator needed for `reason` cannot
    /// start.
    pub fn limited(&self, kind: Kind, reason: &str) -> Option<String> {
        self.limit_reached(kind).map(|limit| format!("{reason}; {limit} operators are under way"))
    }

    /// Returns the reason why `peer` must be replaced, if any.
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

    /// Returns the space level that the store would have with the free bytes computed by `free`. A store that has not
    /// reported its capacity counts as empty.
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

    /// Returns the store's space level as of its last heartbeat.
    pub(super) fn space(&self, store: StoreId) -> Space {
        self.space_if(store, |_, available| available)
    }

    /// Returns the space level that the store would have after receiving its in-flight replicas and a new one of
    /// `bytes`.
    pub(super) fn space_with(&self, store: StoreId, bytes: u64) -> Space {
        self.space_if(store, |heard, available| available.saturating_sub(needed_bytes(heard, bytes)))
    }

    /// Whether the store will still be full after reclaiming the space of replicas that are being removed or were just
    /// removed.
    pub(super) fn must_shed(&self, store: StoreId) -> bool {
        let free = |heard: &HeardStore, available: u64| {
            let going = self.view.operators.going(store).map(|shard| self.view.size(shard));
            // Several disks may fill up together. Ignore the most recent growth, so that target stores have one
            // heartbeat to report that they are full too.
            going.chain([heard.freeing.bytes, heard.newly_used]).fold(available, u64::saturating_add)
        };
        self.space_if(store, free) == Space::Full
    }

    /// Returns the store's load in average-sized replicas, divided by its [share](ClusterView::share) of the capacity.
    /// Replica count and bytes each make up half of the load. Incoming replicas are included, and outgoing ones
    /// excluded.
    pub fn score(&self, store: StoreId) -> f64 {
        let load = self.view.load(store);
        let held = (load.replicas as f64 + load.bytes as f64 / self.average_bytes()) / 2.0;
        // Count a moving replica as at least average-sized, since a small one may grow before it arrives.
        let weight = |shard| self.weight(self.view.size(shard)).max(1.0);
        let coming: f64 = self.view.operators.coming(store).map(weight).sum();
        let going: f64 = self.view.operators.going(store).map(weight).sum();
        (held + coming - going) / self.view.share(store)
    }

    /// Returns the store's score after adding a replica of the given weight. A tiny disk scores high even if it is
    /// empty.
    pub(super) fn score_with(&self, store: StoreId, weight: f64) -> f64 {
        self.score(store) + weight / self.view.share(store)
    }

    /// Returns the load of one replica of `bytes`, where an average-sized replica weighs 1.
    pub fn weight(&self, bytes: u64) -> f64 {
        (1.0 + bytes as f64 / self.average_bytes()) / 2.0
    }

    fn average_bytes(&self) -> f64 {
        let total = self.view.total();
        (total.bytes as f64 / total.replicas.max(1) as f64).max(1.0)
    }

    /// Returns the labels that define failure domains for replica placement. If `location-labels` is unset, this is the
    /// zone label, provided that all Up stores have it. Only then does `places` have more than one element.
    pub fn location_labels(&self) -> &[String] {
        self.settings.placement_labels(self.places.len() > 1)
    }

    /// Returns how far `store` is from the nearest of `others`: the number of location labels after their common
    /// prefix. A difference in the first label therefore counts most.
    pub fn isolation(&self, store: StoreId, others: impl Iterator<Item = StoreId>) -> usize {
        let labels = self.location_labels().len();
        let shared = |other| self.place_of(store).zip(self.place_of(other)).take_while(|(a, b)| a == b).count();
        others.map(|other| labels - shared(other)).min().unwrap_or(labels)
    }

    /// Whether some Up store might be better isolated from `others` than the given `isolation`.
    ///
    /// A store with that isolation shares a prefix of its labels with the nearest of `others`, so a better store needs
    /// a prefix of that length which none of them has. This runs for every shard heartbeat, so it only compares the
    /// numbers of distinct locations.
    pub fn may_be_further(&self, isolation: usize, others: impl Iterator<Item = StoreId>) -> bool {
        let labels = self.location_labels().len() - isolation;
        if labels == 0 {
            return false;
        }
        let taken: BTreeSet<Vec<_>> = others.map(|store| self.place_of(store).take(labels).collect()).collect();
        self.places.get(labels).is_none_or(|places| taken.len() < *places)
    }

    /// Returns the store's value for each location label.
    pub fn place_of(&self, store: StoreId) -> impl Iterator<Item = Option<&str>> {
        place(self.location_labels(), self.stores.get(&store))
    }

    /// Selects the best store for a new replica of `shard`, ignoring the replica `leaving`, or returns the reason why
    /// there is none. Also fails if a store with better isolation is only temporarily busy, so that the shard waits for
    /// it.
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

    /// Whether a store that cannot accept a replica of `shard` now will do so soon: once its in-flight replicas have
    /// arrived, or once a new Prophet leader has received its first heartbeat.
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

    /// Whether `store` can hold a new replica of `shard`, ignoring transient obstacles such as in-flight snapshots.
    pub(super) fn could_hold(&self, shard: &Shard, store: StoreId) -> bool {
        shard.peer_on(store).is_none() && self.state(store) == StoreState::Up && self.has_space_for(shard, store)
    }

    /// Whether `store` could host a new replica in place of its own quarantined one.
    pub fn can_renew(&self, store: StoreId) -> bool {
        self.state(store) == StoreState::Up && self.is_alive(store) && !self.is_full(store)
    }

    /// Whether some store without a replica of `shard` is likely to accept one soon.
    pub fn is_place_likely(&self, shard: &Shard) -> bool {
        self.stores.keys().any(|store| self.could_hold(shard, *store))
    }

    /// Whether the store accepts writes, based on the free space that it last reported.
    pub fn takes_writes(&self, store: StoreId) -> bool {
        self.view.stores.get(&store).is_none_or(|heard| heard.info.capacity == 0 || heard.info.available > 0)
    }

    /// Returns the strongest reason not to place leaders on `store`.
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

    /// Returns the reason why balancing must not move a leader from `giver` to `taker`, if any.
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

    /// Whether the store has space for a new replica of `shard`. An under-replicated shard is better than a disk that
    /// rejects writes, so only a restore may use a store that [is full](Self::is_full), and only up to the store's
    /// reserve.
    pub(super) fn has_space_for(&self, shard: &Shard, store: StoreId) -> bool {
        // Space may run out, so every shard gets its second replica before any gets its third.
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

    /// Counts the replicas of at least `bytes` that operators are adding to `store` and that have not caught up yet.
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

    /// Returns the reason why `store` cannot accept a replica of `shard` now, if any.
    pub fn unfit(&self, shard: &Shard, store: StoreId) -> Option<String> {
        if shard.peer_on(store).is_some() {
            return Some(format!("{store} has one"));
        }
        if self.view.is_quarantined(shard.id, &Peer { replica: ReplicaId::NONE, store, role: PeerRole::Learner }) {
            return Some(format!("{store} has one that cannot be read, and has not destroyed it yet"));
        }
        self.closed_unless(self.has_space_for(shard, store), store)
    }

    /// Returns the reason why balancing cannot move any replica to `store` now, if any.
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

/// Returns the disk space needed for a new replica of `bytes` plus the store's in-flight replicas.
fn needed_bytes(heard: &HeardStore, bytes: u64) -> u64 {
    heard.incoming_bytes.saturating_add(bytes).saturating_mul(DISK_BYTES_PER_BYTE)
}

fn join(reasons: &BTreeSet<String>) -> String {
    if reasons.is_empty() {
        return "there is none".into();
    }
    reasons.iter().cloned().collect::<Vec<_>>().join(", ")
}
