//! The store: all replicas of a node, as one state machine. [`Store::step`] handles an input, [`Store::ready`] fills
//! one write batch for all shards that have work, and [`Store::advance`] reports that the batch is committed. One such
//! round is a *turn*.
//!
//! Locks, consistent snapshots, exports, watches, TTLs, raft snapshots, splits and merges each have their own type: see
//! [`feature`]. The `drive.rs` of a directory connects its features to the raft groups and to each other.
//!
//! Invariants:
//! - a shard has at most one replica on a store ([`lifecycle`]), and each key has at most one owner ([`keyspace`])
//!   (asserted in `keyspace/mod.rs`);
//! - a raft message is addressed to one replica id. Another replica of the same shard never processes the message, but
//!   may conclude from it that it was removed (asserted in `store/turn.rs`);
//! - each admitted request gets exactly one response, at the latest when the role or term of its replica changes
//!   (asserted in `store/invariants.rs`, asserted in `driver/mailbox.rs`).

mod activity;
mod budget;
mod by_shard;
mod change;
mod confirm;
mod copying;
mod corruption;
mod disk_space;
mod feature;

mod full_peers;
mod heartbeat;
mod history;
mod inspect;
mod invariants;
mod io;
mod keyspace;
mod lifecycle;
mod log_budget;
mod panic_guard;
mod peer_stores;
mod pinned_view;
mod readers;
mod requests;
mod scrub;
mod snapshot;
mod status;
mod stored_locks;
mod ticket;
mod tokens;
mod ttl;
mod turn;

use std::collections::{BTreeMap, BTreeSet};

pub use inspect::{
    Inspection, inspect,
    log_replay::{LogSearchResult, find_row_in_log},
    rescue::{RescuedItem, RescuedTtl, rescue, rescue_reopening},
};
pub use io::{
    CorruptionStatus, DetachedScan, Input, Overdue, Send, StatusChange, StoreConfig, StoreReady, StoreStats,
    StoreStatus,
};
pub use keyspace::orphaned_ranges::stored_orphaned_ranges;
pub use readers::job::{ReadJob, ReadQueue, ReadResult};
pub use requests::scans::ScanResult;
pub use scrub::{Scrub, ScrubStep, StoredReplica, incoming_snapshot_ranges, stored_replicas};
pub use stored_locks::stored_locks;
pub use ticket::Ticket;

use self::{
    activity::LoadMeter,
    change::{
        absorb::Absorptions, early_messages::EarlyMessages, last_copies::LastCopyChecks, merge::Merges,
        recover::Recoveries, split::Splits,
    },
    copying::CopyPacer,
    history::Histories,
    keyspace::KeySpace,
    lifecycle::replica::{Replicas, State},
    panic_guard::catch_panic,
    readers::Readers,
    requests::{
        consistent_snapshots::ConsistentSnapshots, exports::Exports, locks::LockTable, polls::Polls,
        throttle::Throttle, waiting::PendingDataRequests,
    },
    snapshot::{receive::IncomingSnapshots, send::OutgoingSnapshots},
    tokens::{Proposer, Tokens},
    ttl::Ttls,
    turn::TurnState,
};
use crate::{
    engine::{EngineError, Table, View},
    invariant::invariant,
    raft::{ApplyState, Fork, Group, Refused},
    shard::{Command, KvMachine},
    types::{
        ClusterVersion, Incarnation, Instant, ReplicaId, Rng, ShardId, ShardRoute, StaleMessage, StoreId, TraceEvent,
    },
};

/// The state machine that holds all shard replicas of a node. A driver feeds it inputs and commits its write batches.
pub struct Store {
    id: StoreId,
    incarnation: Incarnation,
    config: StoreConfig,
    rng: Rng,
    replicas: Replicas,
    keys: KeySpace,
    features: Features,
    throttle: Throttle,
    /// For each shard whose replica was destroyed here, the lowest replica id that may still be created.
    min_replica_ids: BTreeMap<ShardId, ReplicaId>,
    /// Whether a range deletion, or the removal of a batch of its rows, was applied, so that the next `SweepTombstones`
    /// should be proposed.
    is_sweep_due: bool,
    /// Shards whose leader may still have to finish a merge or a range deletion.
    unsettled_shards: BTreeSet<ShardId>,
    recoveries: Recoveries,
    /// Evidence of the first diverged raft log that any replica has detected.
    fork: Option<Fork>,
    /// Replicas that the next turn creates on disk.
    pending_creations: Vec<lifecycle::PendingCreation>,
    early_messages: EarlyMessages,
    /// Shards whose raft group may have work in the next turn.
    dirty_shards: BTreeSet<ShardId>,
    turn_state: TurnState,
    confirmations: confirm::Confirmations,
    copy_pacer: CopyPacer,
    /// Whether to emit a trace event for each request, which only the simulator needs. See
    /// [`Store::disable_request_tracing`].
    traces_requests: bool,
    readers: Readers,
    waiting: PendingDataRequests,
    tokens: Tokens,
    /// The highest cluster version that any request has required so far.
    max_required_version: ClusterVersion,
    /// The highest cluster version that this store has seen. See [`Store::record_cluster_version`].
    cluster_version: ClusterVersion,
    /// Bytes of read results produced in this turn, counted against [`StoreConfig::response_bytes_max`].
    response_bytes: u64,
    /// Messages and trace events produced since the last turn, in order.
    out: StoreReady,
    now: Instant,
    timers: heartbeat::HeartbeatTimers,
    disk_space: disk_space::DiskSpace,
    corruption: corruption::CorruptionTracker,
    status: status::ReportedStatus,
    peers: peer_stores::PeerStores,
    full_peers: full_peers::FullPeers,
    /// The flow control window for the bytes in flight to each other store.
    windows: crate::raft::SendWindows,
}

/// All features of a store.
#[derive(Default)]
struct Features {
    incoming_snapshots: IncomingSnapshots,
    outgoing_snapshots: OutgoingSnapshots,
    splits: Splits,
    merges: Merges,
    absorptions: Absorptions,
    ttls: Ttls,
    activity: LoadMeter,
    histories: Histories,
    polls: Polls,
    locks: LockTable,
    consistent_snapshots: ConsistentSnapshots,
    exports: Exports,
    last_copy_checks: LastCopyChecks,
}

impl Store {
    /// Opens the store, and all replicas that are persisted in `view`.
    pub fn open(
        id: StoreId,
        incarnation: Incarnation,
        config: StoreConfig,
        mut rng: Rng,
        view: &View,
    ) -> Result<Store, EngineError> {
        assert!(!id.is_none(), "a store is opened under its id");
        let mut store = Store {
            id,
            incarnation,
            config,
            rng: rng.fork(),
            replicas: Replicas::default(),
            keys: KeySpace::open(view)?,
            features: Features::default(),
            throttle: Throttle::default(),
            min_replica_ids: BTreeMap::new(),
            is_sweep_due: false,
            unsettled_shards: BTreeSet::new(),
            recoveries: Recoveries::default(),
            fork: None,
            pending_creations: Vec::new(),
            early_messages: EarlyMessages::default(),
            dirty_shards: BTreeSet::new(),
            turn_state: TurnState::default(),
            confirmations: confirm::Confirmations::default(),
            copy_pacer: CopyPacer::default(),
            traces_requests: true,
            readers: Readers::default(),
            waiting: PendingDataRequests::default(),
            tokens: Tokens::default(),
            max_required_version: ClusterVersion::OLDEST,
            cluster_version: ClusterVersion::OLDEST,
            response_bytes: 0,
            out: StoreReady::default(),
            now: Instant::default(),
            timers: heartbeat::HeartbeatTimers::default(),
            disk_space: disk_space::DiskSpace::default(),
            corruption: corruption::CorruptionTracker::default(),
            status: status::ReportedStatus::default(),
            peers: peer_stores::PeerStores::default(),
            full_peers: full_peers::FullPeers::default(),
            windows: Default::default(),
        };
        store.keys.garbage.restart_grace_period(store.config.group.election_ticks as u64);
        store.read_tombstones(view)?;
        for row in view.scan(Table::Group, &[], &[])? {
            let (key, _) = row?;
            let id = key.as_slice().try_into().map(u64::from_be_bytes);
            let id = id.map_err(|_| EngineError::CorruptRow("a group's key is not eight bytes".into()))?;
            store.open_replica(ShardId(id), view)?;
        }
        let installing = store.resume_installations(view)?;
        store.features.incoming_snapshots = IncomingSnapshots::open(view, &installing)?;
        Ok(store)
    }

    /// Returns the id of this store.
    pub fn id(&self) -> StoreId {
        self.id
    }

    /// Returns the evidence of a diverged raft log, if a replica has detected one. The node must then exit, because the
    /// logs of other replicas may have diverged unnoticed.
    pub fn fork(&self) -> Option<Fork> {
        self.fork
    }

    /// Records that the cluster has reached `version`. The recorded version never decreases, even if a new Prophet
    /// leader reports an older one.
    pub fn record_cluster_version(&mut self, version: ClusterVersion) {
        self.cluster_version = self.cluster_version.max(version);
    }

    /// Disables the per-request trace events. Call this when no simulator checks the trace of this store.
    pub fn disable_request_tracing(&mut self) {
        self.traces_requests = false;
    }

    /// Emits a trace event for a message or an order that was not processed because it is stale or premature.
    fn trace_stale(&mut self, shard: ShardId, kind: StaleMessage) {
        self.out.trace_events.push(TraceEvent::StaleMessage { shard, kind });
    }

    /// Runs `work` on the raft group of `shard`. Returns `None` if there is no such group, or if `work` panics, in
    /// which case the replica is quarantined.
    fn with_group<T>(&mut self, shard: ShardId, work: impl FnOnce(&mut Group<KvMachine>) -> T) -> Option<T> {
        let group = self.replicas.group_mut(shard)?;
        match catch_panic(|| work(group)) {
            Ok(done) => Some(done),
            Err(why) => {
                self.quarantine(shard, why);
                None
            }
        }
    }

    /// Turns the replica of `shard` into a witness, which votes but applies no entries. Must be called before the first
    /// turn.
    pub fn make_witness(&mut self, shard: ShardId) {
        self.with_group(shard, Group::become_witness);
    }

    /// Runs `work` on each active raft group, and quarantines the replicas on which it panics. `work` returns whether
    /// the group needs a turn.
    fn with_each_active_group(&mut self, mut work: impl FnMut(&mut Group<KvMachine>) -> bool) {
        let mut broken = Vec::new();
        for (shard, open) in self.replicas.all_active() {
            match catch_panic(|| work(&mut open.group)) {
                Ok(true) => {
                    self.dirty_shards.insert(shard);
                    self.status.mark_dirty(shard);
                }
                Ok(false) => {}
                Err(why) => broken.push((shard, why)),
            }
        }
        self.quarantine_all(broken);
    }

    /// Proposes an internal command of the store. Returns the token that will identify the outcome, or `None` if the
    /// raft group rejects the proposal.
    fn propose(&mut self, shard: ShardId, command: &Command, proposer: Proposer) -> Option<u64> {
        self.try_propose(shard, command, proposer).ok()
    }

    /// Proposes an internal command like [`Self::propose`], but returns the reason if the proposal is rejected.
    fn try_propose(&mut self, shard: ShardId, command: &Command, proposer: Proposer) -> Result<u64, Refused> {
        let token = self.tokens.issue();
        let proposed = self.with_group(shard, |group| group.propose(token, command));
        self.mark_dirty(shard);
        proposed.unwrap_or(Err(Refused::NotLeader))?;
        self.tokens.assign(token, shard, proposer);
        Ok(token)
    }

    /// Schedules the raft group of `shard` for the next turn, and for the next status report.
    fn mark_dirty(&mut self, shard: ShardId) {
        self.dirty_shards.insert(shard);
        self.status.mark_dirty(shard);
    }

    /// Returns the status of all replicas, for the router and for administrators.
    pub fn status(&self) -> StoreStatus {
        StoreStatus {
            store: self.id,
            routes: self.replicas.groups().filter_map(|(_, group)| route(group)).collect(),
            quarantined: self.replicas.quarantine_reasons(),
        }
    }

    /// Recomputes the stats of each replica from its rows, and returns the shards whose stored stats differ. Only tests
    /// and the simulator call this.
    pub fn find_stats_mismatches(&self, view: &View) -> Result<Vec<ShardId>, EngineError> {
        let mut wrong = Vec::new();
        for (id, group) in self.replicas.groups().filter(|(id, _)| !self.replicas.is_in_state(*id, State::Installing)) {
            // The in-memory state machine may be ahead of the view, so read the stats from the same view as the rows.
            let Some(row) = ApplyState::read(view, id)?.filter(ApplyState::is_initialised) else { continue };
            let machine = KvMachine::decode(&row.machine)?;
            invariant!(machine.shard().id == id, "{id} has the row of another shard");
            if group.machine().is_some() && !machine.verify_stats(view)? {
                wrong.push(id);
            }
        }
        Ok(wrong)
    }
}

/// Returns the shard's descriptor, leader and term as known to `group`, or `None` if the replica has no data yet.
fn route(group: &Group<KvMachine>) -> Option<ShardRoute> {
    let shard = group.machine()?.shard().clone();
    let (leader, term) = group.leadership_for_routes();
    let leader = shard.peer(leader).copied();
    Some(ShardRoute { shard, leader, term })
}
