//! A read-only view of the cluster for checkers and schedulers, combining store states, heartbeats and settings.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::{
    ClusterView,
    locations::location,
    operator::OperatorKind,
    view::{StoreHeartbeatState, weighted_bytes},
};
use crate::{
    Rejection,
    config::ClusterSettings,
    planted,
    types::{Instant, Peer, PeerRole, ReplicaId, Shard, ShardId, StoreId},
    wire::{ShardHeartbeat, StoreInfo, StoreState},
};

/// Approximate disk space that a new replica needs per byte of data. Rows take space in the WAL first, and then in
/// B-tree pages that are only half full.
const SPACE_AMPLIFICATION: u64 = 3;

/// A store that gets a replica regardless of `low-space-ratio` keeps `capacity / HEADROOM_DIVISOR` bytes free in
/// addition to its `disk-reserve`, so that it still accepts writes.
const HEADROOM_DIVISOR: u64 = 100;

/// Snapshots of replicas smaller than this many bytes do not count towards `max-snapshot-count`.
const SMALL_SNAPSHOT_BYTES: u64 = 1 << 20;

/// A new replica waits for the store in the best failure domain while that store is busy receiving other replicas. If
/// the store completes none of them for this long, Prophet picks a store in a worse location. The total wait is not
/// limited, because a long drain would then put most replicas into the wrong zone.
const STUCK_STORE_TIMEOUT: Duration = Duration::from_secs(60);

/// How full a store's disk is, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SpaceLevel {
    /// The store's disk usage is at most `high-space-ratio`.
    Ample,
    /// The store's disk usage is above `high-space-ratio`, but at most `low-space-ratio`. As in PD, the names refer to
    /// free space, so `low-space-ratio` is the higher usage.
    Tight,
    /// The store's disk usage is above `low-space-ratio`, or the store rejects writes.
    Full,
}

/// A reason not to place leaders on a store, ordered from mildest to worst. Leaders move to stores with a milder
/// penalty.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum LeaderPenalty {
    None,
    /// The store lacks at least one of the labels that the `prefer-leaders` setting lists.
    NotPreferred,
    Slow,
    /// The store is listed in `avoid-leaders`.
    InAvoidLeadersList,
    /// The store has a corrupt data file, so it should not lead: a read that hits a corrupt page would make its node
    /// exit.
    CorruptDataFile,
    /// The store's free space is down to its `disk-reserve`, so it rejects writes.
    DiskFull,
}

impl LeaderPenalty {
    /// Returns a message that explains why `store` should not lead.
    pub fn describe(self, store: StoreId) -> String {
        match self {
            LeaderPenalty::None => format!("{store} may lead"),
            LeaderPenalty::NotPreferred => format!("{store} lacks the labels of prefer-leaders"),
            LeaderPenalty::Slow => format!("{store} is slow"),
            LeaderPenalty::InAvoidLeadersList => format!("{store} is named in avoid-leaders"),
            LeaderPenalty::CorruptDataFile => format!("{store} has a damaged file"),
            LeaderPenalty::DiskFull => format!("the disk of {store} is full"),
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
    /// How many distinct locations the stores in the state Up have, at each depth of the location labels (such as zone,
    /// then rack). Element `n` is the count when only the first `n` labels are compared. The counts only let placement
    /// skip needless searches, so the slice may be empty.
    pub location_counts_by_depth: &'a [usize],
    /// The lowest voter count of any shard, while replicas are being rebuilt after a restore from volume snapshots.
    /// Shards with this few voters may get a replica even on a store above `low-space-ratio`: the restore destroyed all
    /// but one replica of each shard, and the disks had room for those replicas before.
    pub fewest_voters_during_restore: Option<usize>,
    /// The leader's in-memory state, built from heartbeats.
    pub view: &'a ClusterView,
    /// The current time.
    pub now: Instant,
}

/// The health of a replica according to store and shard heartbeats, ordered from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Liveness {
    /// The replica has caught up with its leader, and its store sends heartbeats.
    Live,
    /// The replica has not caught up, or has not responded to a new leader yet.
    Lagging,
    /// The replica's store has not sent a heartbeat recently.
    StoreUnresponsive,
    /// The replica is reported down by its leader, is quarantined, or is on a store that is Down, Lost or Removed.
    Dead,
}

impl Cluster<'_> {
    /// Returns the replicated state of `store`. An unknown store counts as Removed.
    pub fn store_state(&self, store: StoreId) -> StoreState {
        self.stores.get(&store).map_or(StoreState::Removed, |store| store.state)
    }

    /// Whether the store has sent a heartbeat recently.
    pub fn is_alive(&self, store: StoreId) -> bool {
        self.view.is_alive(store, self.now)
    }

    /// Returns the stores that are Up and have sent a heartbeat recently.
    pub fn usable_stores(&self) -> impl Iterator<Item = StoreId> {
        let up = self.stores.iter().filter(|(_, info)| info.state == StoreState::Up);
        up.map(|(store, _)| *store).filter(|store| self.is_alive(*store))
    }

    /// Returns the name of the setting whose limit prevents starting another operator of this kind, if any.
    pub fn exhausted_limit_name(&self, kind: OperatorKind) -> Option<&'static str> {
        let running = |kinds: &[OperatorKind]| kinds.iter().map(|kind| self.view.operators.count(*kind)).sum::<u64>();
        let (key, limit, running) = match kind {
            OperatorKind::Repair => ("replica-schedule-limit", self.settings.repair_limit, running(&[kind])),
            OperatorKind::BalanceLeaders => ("leader-schedule-limit", self.settings.leader_limit, running(&[kind])),
            OperatorKind::BalanceShards | OperatorKind::SpreadLocations => {
                let both = running(&[OperatorKind::BalanceShards, OperatorKind::SpreadLocations]);
                ("resource-schedule-limit", self.settings.shard_limit, both)
            }
            OperatorKind::Admin => return None,
        };
        (running >= limit).then_some(key)
    }

    /// If the limit for `kind` is reached, returns a message that explains why the operator needed for `reason` cannot
    /// start.
    pub fn operator_limit_message(&self, kind: OperatorKind, reason: &str) -> Option<String> {
        self.exhausted_limit_name(kind).map(|limit| format!("{reason}; {limit} operators are under way"))
    }

    /// Returns the reason why `peer` must be replaced, if any.
    pub fn replacement_reason(&self, heartbeat: &ShardHeartbeat, peer: &Peer) -> Option<String> {
        let replica = peer.replica;
        let store = peer.store;
        match self.store_state(store) {
            StoreState::Draining => Some(format!("{store} is drained")),
            state @ (StoreState::Down | StoreState::Lost | StoreState::Removed) => {
                Some(format!("{store} is {}", state.name()))
            }
            StoreState::Up if self.view.is_quarantined(heartbeat.route.shard.id, peer) => {
                Some(format!("{replica} on {store} is quarantined"))
            }
            StoreState::Up => heartbeat
                .unresponsive_duration(replica)
                .filter(|silent| *silent >= self.settings.max_peer_down_time)
                .map(|silent| format!("{replica} on {store} has been silent for {silent:.1?}")),
        }
    }

    /// Classifies how full the disk of `store` would be with a different amount of free space. `free` computes that
    /// amount from the store's last report and its currently available bytes. A store that has not reported its
    /// capacity counts as having ample space.
    fn projected_space_level(&self, store: StoreId, free: impl FnOnce(&StoreHeartbeatState, u64) -> u64) -> SpaceLevel {
        let Some(report) = self.view.stores.get(&store).filter(|report| report.info.disk_capacity_bytes > 0) else {
            return SpaceLevel::Ample;
        };
        let StoreInfo { disk_capacity_bytes: capacity, available_disk_bytes: available, .. } = report.info;
        match 1.0 - free(report, available.min(capacity)) as f64 / capacity as f64 {
            // `low-space-ratio` may be 1, which no usage exceeds.
            used if used > self.settings.low_space_ratio || used >= 1.0 => SpaceLevel::Full,
            used if used > self.settings.high_space_ratio => SpaceLevel::Tight,
            _ => SpaceLevel::Ample,
        }
    }

    /// Returns the store's space level as of its last heartbeat.
    pub(super) fn space_level(&self, store: StoreId) -> SpaceLevel {
        self.projected_space_level(store, |_, available| available)
    }

    /// Returns how full the disk of `store` would be after it has received the replicas that are already being moved to
    /// it, and one more replica of `bytes` bytes.
    pub(super) fn space_level_after_add(&self, store: StoreId, bytes: u64) -> SpaceLevel {
        self.projected_space_level(store, |report, available| {
            available.saturating_sub(required_disk_bytes(report, bytes))
        })
    }

    /// Whether the store will still be full after reclaiming the space of replicas that are being removed or were just
    /// removed.
    pub(super) fn must_shed_replicas(&self, store: StoreId) -> bool {
        let free = |report: &StoreHeartbeatState, available: u64| {
            let outgoing = self.view.operators.outgoing_shards(store).map(|shard| self.view.shard_size(shard));
            // Treat the growth in disk usage since the previous heartbeat as if it were still free. Replicas are then
            // moved off a store only one heartbeat after it becomes full. Several disks may fill up together, and the
            // delay gives the potential target stores time to report that they are full too.
            outgoing
                .chain([report.reclaimable_space.bytes, report.disk_usage_growth_bytes])
                .fold(available, u64::saturating_add)
        };
        self.projected_space_level(store, free) == SpaceLevel::Full
    }

    /// Returns the store's load in average-sized replicas, divided by its [share](ClusterView::capacity_share) of the
    /// capacity. Replica count and bytes each make up half of the load. Incoming replicas are included, and outgoing
    /// ones excluded.
    pub fn load_score(&self, store: StoreId) -> f64 {
        let load = self.view.store_load(store);
        let current = (load.replicas as f64 + load.replica_bytes as f64 / self.average_replica_bytes()) / 2.0;
        // Count a moving replica as at least average-sized, since a small one may grow before it arrives.
        let weight = |shard| self.replica_weight(self.view.shard_size(shard)).max(1.0);
        let incoming: f64 = self.view.operators.incoming_shards(store).map(weight).sum();
        let outgoing: f64 = self.view.operators.outgoing_shards(store).map(weight).sum();
        (current + incoming - outgoing) / self.view.capacity_share(store)
    }

    /// Returns the store's [load score](Self::load_score) after adding a replica of the given weight. The score is
    /// relative to capacity, so a tiny disk scores high even if it is empty now.
    pub(super) fn load_score_after_add(&self, store: StoreId, weight: f64) -> f64 {
        self.load_score(store) + weight / self.view.capacity_share(store)
    }

    /// Returns the load of one replica of `bytes`, where an average-sized replica weighs 1.
    pub fn replica_weight(&self, bytes: u64) -> f64 {
        (1.0 + weighted_bytes(bytes) as f64 / self.average_replica_bytes()) / 2.0
    }

    fn average_replica_bytes(&self) -> f64 {
        let total = self.view.total_store_load();
        (total.replica_bytes as f64 / total.replicas.max(1) as f64).max(1.0)
    }

    /// Returns the labels that define failure domains for replica placement. These are the labels in `location-labels`.
    /// If that setting is unset, the zone label is used, provided that all Up stores have it.
    /// `location_counts_by_depth` shows whether any label applies: only then does it have more than one element.
    pub fn location_labels(&self) -> &[String] {
        self.settings.placement_labels(self.location_counts_by_depth.len() > 1)
    }

    /// Returns how far `store` is from the nearest of `others`: the number of location labels after their common
    /// prefix. A difference in the first label therefore counts most.
    pub fn isolation_level(&self, store: StoreId, others: impl Iterator<Item = StoreId>) -> usize {
        let labels = self.location_labels().len();
        let shared = |other| self.location_of(store).zip(self.location_of(other)).take_while(|(a, b)| a == b).count();
        others.map(|other| labels - shared(other)).min().unwrap_or(labels)
    }

    /// Returns whether a replica might get a higher [isolation level](Self::isolation_level) than `isolation` by moving
    /// to another Up store. `others` are the stores of the shard's other replicas.
    ///
    /// For example, a replica that shares a zone with one of `others` can only be improved if the cluster has more
    /// zones than `others` occupy. This runs for every shard heartbeat, so it compares such counts instead of examining
    /// each store.
    pub fn may_improve_isolation(&self, isolation: usize, others: impl Iterator<Item = StoreId>) -> bool {
        let depth = self.location_labels().len() - isolation;
        if depth == 0 {
            return false;
        }
        let occupied: BTreeSet<Vec<_>> = others.map(|store| self.location_of(store).take(depth).collect()).collect();
        self.location_counts_by_depth.get(depth).is_none_or(|locations| occupied.len() < *locations)
    }

    /// Returns the store's value for each location label.
    pub fn location_of(&self, store: StoreId) -> impl Iterator<Item = Option<&str>> {
        location(self.location_labels(), self.stores.get(&store))
    }

    /// Selects the best store for a new replica of `shard`, ignoring the replica `leaving`, or returns the reason why
    /// there is none. Also fails if a store with better isolation is only temporarily busy, so that the shard waits for
    /// it.
    pub fn select_store(&self, shard: &Shard, leaving: Option<ReplicaId>) -> Result<StoreId, Rejection> {
        let remaining_stores =
            || shard.peers.iter().filter(|peer| Some(peer.replica) != leaving).map(|peer| peer.store);
        let mut eligible = Vec::new();
        let mut blocked = BTreeMap::new();
        for store in self.stores.keys().copied() {
            match self.placement_blocker(shard, store) {
                Some(reason) => drop(blocked.insert(store, reason)),
                None => eligible.push(store),
            }
        }
        let size = self.view.shard_size(shard.id);
        let ranked = eligible.into_iter().map(|store| {
            let rank =
                (self.isolation_level(store, remaining_stores()), Reverse(self.space_level_after_add(store, size)));
            (rank, self.load_score_after_add(store, self.replica_weight(size)), store)
        });
        let Some(((isolation, _), _, best)) =
            ranked.max_by(|a, b| a.0.cmp(&b.0).then(b.1.total_cmp(&a.1)).then(b.2.cmp(&a.2)))
        else {
            return Err(Rejection(format!(
                "no store takes a replica of {}: {}",
                shard.id,
                join_reasons(&blocked.into_values().collect())
            )));
        };
        let is_awaited = |store| {
            self.isolation_level(store, remaining_stores()) > isolation && self.can_accept_replica_soon(shard, store)
        };
        match blocked.into_iter().find(|(store, _)| is_awaited(*store)) {
            Some((store, reason)) => {
                Err(Rejection(format!("it waits for {store}, which keeps its replicas further apart: {reason}")))
            }
            None => Ok(best),
        }
    }

    /// Whether a store that cannot accept a replica of `shard` now will do so soon: once its in-flight replicas have
    /// arrived, or once a new Prophet leader has received its first heartbeat.
    fn can_accept_replica_soon(&self, shard: &Shard, store: StoreId) -> bool {
        let Some(info) = self.stores.get(&store).filter(|_| self.could_host(shard, store)) else { return false };
        match self.view.stores.get(&store) {
            Some(report) => {
                let is_receiving = self.move_target_blocker(store).is_some() && self.is_alive(store);
                is_receiving && report.last_heartbeat_at.since(report.last_transfer_progress_at) <= STUCK_STORE_TIMEOUT
            }
            None => self.view.time_since_heartbeat(store, self.now) <= info.heartbeat_timeout(),
        }
    }

    /// Whether `store` can hold a new replica of `shard`, ignoring transient obstacles such as in-flight snapshots.
    pub(super) fn could_host(&self, shard: &Shard, store: StoreId) -> bool {
        shard.peer_on(store).is_none() && self.store_state(store) == StoreState::Up && self.has_space_for(shard, store)
    }

    /// Whether `store` could host a new replica in place of its own quarantined one.
    pub fn can_replace_quarantined_replica(&self, store: StoreId) -> bool {
        self.store_state(store) == StoreState::Up && self.is_alive(store) && !self.is_full(store)
    }

    /// Whether some store can hold a new replica of `shard`, ignoring transient obstacles.
    pub fn has_store_for_new_replica(&self, shard: &Shard) -> bool {
        self.stores.keys().any(|store| self.could_host(shard, *store))
    }

    /// Whether the store accepts writes, based on the free space that it last reported.
    pub fn accepts_writes(&self, store: StoreId) -> bool {
        self.view
            .stores
            .get(&store)
            .is_none_or(|report| report.info.disk_capacity_bytes == 0 || report.info.available_disk_bytes > 0)
    }

    /// Returns the strongest reason not to place leaders on `store`.
    pub(super) fn leader_penalty(&self, store: StoreId) -> LeaderPenalty {
        match self.stores.get(&store) {
            _ if !self.accepts_writes(store) => LeaderPenalty::DiskFull,
            _ if self.view.slow_detector.has_corrupt_file(store) => LeaderPenalty::CorruptDataFile,
            Some(info) if self.settings.avoid_leaders.contains(&info.name) => LeaderPenalty::InAvoidLeadersList,
            _ if self.view.slow_detector.slow_store(store, self.now).is_some() => LeaderPenalty::Slow,
            Some(info) if !self.settings.is_preferred_for_leaders(&info.labels) => LeaderPenalty::NotPreferred,
            _ => LeaderPenalty::None,
        }
    }

    /// Returns the reason why balancing must not move a leader from `source` to `target`, if any.
    pub(super) fn penalty_blocking_leader_move(&self, source: StoreId, target: StoreId) -> Option<LeaderPenalty> {
        match self.leader_penalty(target) {
            penalty if penalty > self.leader_penalty(source) || penalty >= LeaderPenalty::CorruptDataFile => {
                Some(penalty)
            }
            _ => self.view.slow_detector.is_suspect(target).then_some(LeaderPenalty::Slow),
        }
    }

    /// Whether the store has too little space for a new replica.
    pub(super) fn is_full(&self, store: StoreId) -> bool {
        self.space_level(store) == SpaceLevel::Full
    }

    /// Whether the store has space for a new replica of `shard`. An under-replicated shard is better than a disk that
    /// rejects writes, so a store that [is full](Self::is_full) is used only to rebuild replicas after a restore, or for
    /// a shard that [accepts no writes](Self::is_blocked_by_full_disks), and never beyond its `disk-reserve`.
    pub(super) fn has_space_for(&self, shard: &Shard, store: StoreId) -> bool {
        if self.is_blocked_by_full_disks(shard) {
            // A store that is not full yet must pass this test too. If the replica filled its disk, the shard would
            // stay blocked, and the replica would move back and forth.
            return self.accepts_writes_after_add(shard, store);
        }
        // After a restore, only the shards with the fewest voters may place new replicas on full stores. Space may run
        // out, so every shard must get its second replica before any gets its third.
        let voters = shard.voters().count();
        let is_rebuilding = self.fewest_voters_during_restore.is_some_and(|fewest| voters <= fewest)
            && voters < self.settings.max_replicas;
        planted!(RestoreOneReplica, let is_rebuilding = false);
        !self.is_full(store) || is_rebuilding && self.accepts_writes_after_add(shard, store)
    }

    /// Whether the store would still accept writes, with some headroom, after receiving a replica of `shard`. A store
    /// that has not reported its capacity counts as having enough space.
    fn accepts_writes_after_add(&self, shard: &Shard, store: StoreId) -> bool {
        self.view.stores.get(&store).filter(|report| report.info.disk_capacity_bytes > 0).is_none_or(|report| {
            let needed = required_disk_bytes(report, self.view.shard_size(shard.id));
            report.info.available_disk_bytes.saturating_sub(needed) > report.info.disk_capacity_bytes / HEADROOM_DIVISOR
        })
    }

    pub(super) fn liveness(&self, heartbeat: &ShardHeartbeat, peer: &Peer) -> Liveness {
        let is_in_use = matches!(self.store_state(peer.store), StoreState::Up | StoreState::Draining);
        let is_quarantined = self.view.is_quarantined(heartbeat.route.shard.id, peer);
        let is_alive = self.is_alive(peer.store);
        planted!(CountSilentVoterAsLive, let is_alive = true);
        if !is_in_use || is_quarantined || heartbeat.unresponsive_duration(peer.replica).is_some() {
            Liveness::Dead
        } else if !is_alive {
            Liveness::StoreUnresponsive
        } else if !heartbeat.caught_up_replicas.contains(&peer.replica) {
            Liveness::Lagging
        } else {
            Liveness::Live
        }
    }

    /// Whether the shard accepts no writes because some of its voters are on stores that reject writes, and the other
    /// voters are too few for a quorum. A voter that has merely not reported to this leader yet counts as available.
    pub(super) fn is_blocked_by_full_disks(&self, shard: &Shard) -> bool {
        planted!(StayOnStoreWithoutSpace, return false);
        if shard.voters().all(|peer| self.accepts_writes(peer.store)) {
            return false;
        }
        let heartbeat = self.view.shards.get(&shard.id);
        let is_dead = |peer| heartbeat.is_some_and(|heartbeat| self.liveness(heartbeat, peer) == Liveness::Dead);
        let available = shard.voters().filter(|peer| self.accepts_writes(peer.store) && !is_dead(*peer)).count();
        2 * available <= shard.voters().count()
    }

    /// Whether the new replica `learner` of `shard` has not caught up, and its store rejects writes. Such a store may
    /// never accept the snapshot, so the shard must not wait for it.
    pub(super) fn lacks_space_to_catch_up(&self, shard: ShardId, learner: &Peer) -> bool {
        let heartbeat = self.view.shards.get(&shard);
        !self.accepts_writes(learner.store)
            && heartbeat.is_none_or(|heartbeat| !heartbeat.caught_up_replicas.contains(&learner.replica))
    }

    /// Counts the replicas of at least `bytes_min` that operators are adding to `store` and that have not caught up
    /// yet.
    fn count_incoming_snapshots(&self, store: StoreId, bytes_min: u64) -> u64 {
        let is_sent = |shard: ShardId, peer: &Peer| {
            let heartbeat = self.view.shards.get(&shard);
            let counts = heartbeat.is_none_or(|heartbeat| {
                heartbeat.size_bytes >= bytes_min && !heartbeat.caught_up_replicas.contains(&peer.replica)
            });
            peer.store == store && counts
        };
        let operators = self.view.operators.involving(store);
        operators.filter(|(shard, operator)| operator.incoming_peer().is_some_and(|peer| is_sent(*shard, peer))).count()
            as u64
    }

    /// Returns the reason why `store` cannot accept a replica of `shard` now, if any.
    pub fn placement_blocker(&self, shard: &Shard, store: StoreId) -> Option<String> {
        if shard.peer_on(store).is_some() {
            return Some(format!("{store} has one"));
        }
        if self.view.is_quarantined(shard.id, &Peer { replica: ReplicaId::NONE, store, role: PeerRole::Learner }) {
            return Some(format!("{store} has one that cannot be read, and has not destroyed it yet"));
        }
        self.move_target_blocker_given_space(self.has_space_for(shard, store), store)
    }

    /// Returns the reason why balancing cannot move any replica to `store` now, if any.
    pub fn move_target_blocker(&self, store: StoreId) -> Option<String> {
        self.move_target_blocker_given_space(!self.is_full(store), store)
    }

    fn move_target_blocker_given_space(&self, has_space: bool, store: StoreId) -> Option<String> {
        let pending = self.view.store_load(store).pending_learners;
        let snapshots = self.count_incoming_snapshots(store, SMALL_SNAPSHOT_BYTES);
        let pending = pending.max(self.count_incoming_snapshots(store, 0));
        match self.store_state(store) {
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
fn required_disk_bytes(report: &StoreHeartbeatState, bytes: u64) -> u64 {
    report.incoming_replica_bytes.saturating_add(bytes).saturating_mul(SPACE_AMPLIFICATION)
}

fn join_reasons(reasons: &BTreeSet<String>) -> String {
    if reasons.is_empty() {
        return "there is none".into();
    }
    reasons.iter().cloned().collect::<Vec<_>>().join(", ")
}
