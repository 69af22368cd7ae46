//! The store: all replicas of a node, as one state machine. [`Store::step`] handles an input, [`Store::ready`] fills
//! one write batch for all shards that have work, and [`Store::advance`] reports that the batch is committed. One such
//! round is a *ready cycle*.
//!
//! A [`Replica`](lifecycle::replica::Replica) owns the state of its shard, and the store keeps what spans shards.
//! Locks, consistent snapshots, exports, watches, TTLs, raft snapshots, splits and merges each have their own type in
//! [`BackgroundJobs`]. These types have no access to the store and make no raft call that may fail, because a failure
//! quarantines the replica, which changes the state of all of them. Instead, they return the command to propose or the
//! corruption that they found, and the `drive.rs` of their directory acts on that.
//!
//! Invariants:
//! - a shard has at most one replica on a store ([`lifecycle`]), and each key has at most one owner ([`keyspace`])
//!   (asserted in `keyspace/mod.rs`);
//! - a raft message is addressed to one replica id. Another replica of the same shard never processes the message, but
//!   may conclude from it that it was removed (asserted in `store/ready_cycle.rs`);
//! - each admitted request gets exactly one response, at the latest when the role or term of its replica changes
//!   (asserted in `store/invariants.rs`, asserted in `driver/mailbox.rs`).

mod activity;
mod budget;
mod by_shard;
mod change;
mod confirm;
mod context;
mod copying;
mod corruption;
mod disk_space;

mod full_peers;
mod heartbeat;
mod history;
mod history_budget;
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
mod ready_cycle;
mod requests;
mod scrub;
mod snapshot;
mod status;
mod stored_locks;
mod ticket;
mod tokens;
mod ttl;

use std::collections::BTreeSet;

pub use inspect::{
    InspectionReport, inspect,
    log_replay::{LogSearchResult, find_row_in_log},
    rescue::{RescuedItem, RescuedRowTtl, rescue, rescue_past_corrupt_pages},
};
pub use io::{
    CorruptionStatus, Input, OffloadedScan, OverdueTxnKeys, Send, StoreConfig, StoreReady, StoreStats, StoreStatus,
    StoreStatusDelta,
};
pub use keyspace::orphaned_ranges::stored_orphaned_ranges;
pub use readers::job::{ReadJob, ReadQueueKind, ReadResult};
pub use requests::scans::ScanResult;
pub use scrub::{Scrub, ScrubStepResult, StoredReplica, incoming_snapshot_ranges, stored_replicas};
pub use stored_locks::stored_locks;
pub use ticket::Ticket;

use self::{
    activity::LoadMeter,
    change::{
        absorb::ReplicasAwaitingMerge, last_copies::VoterRemovalScans, merge::MergeJobs, recover::QuorumLossRecoveries,
        split::PendingSplits,
    },
    context::Context,
    copying::BackgroundIoPacer,
    history_budget::HistoryBudget,
    keyspace::KeySpace,
    lifecycle::{
        ReplicaLifecycleState,
        replica::{Replicas, StateKind},
    },
    panic_guard::catch_panic,
    readers::ReadJobScheduler,
    ready_cycle::ReadyCycleState,
    requests::{
        consistent_snapshots::ConsistentSnapshots, exports::Exports, locks::LockScheduler, polls::PendingWatchPolls,
        throttle::WriteThrottle,
    },
    snapshot::{receive::IncomingSnapshots, send::OutgoingSnapshots},
    tokens::InternalProposer,
    ttl::TtlScheduler,
};
use crate::{
    engine::{EngineError, Table, View},
    invariant::invariant,
    raft::{ApplyState, Group, LogDivergence, RejectionReason, SendWindows},
    shard::{Command, KvMachine},
    types::{ClusterVersion, Incarnation, Rng, ShardId, ShardRoute, StaleMessageKind, StoreId, TraceEvent},
};

/// The state machine that holds all shard replicas of a node. A driver feeds it inputs and commits its write batches.
pub struct Store {
    replicas: Replicas,
    cx: Context,
    jobs: BackgroundJobs,
    replica_lifecycle: ReplicaLifecycleState,
    peers: OtherStoresState,
    disk_state: DiskState,
    ready_cycle_state: ReadyCycleState,
    status_reporting_state: StatusReportingState,
}

/// The state of a store's long-running jobs, such as snapshots and splits. This includes which shards have such work,
/// and the resource limits that all shards share for it.
#[derive(Default)]
struct BackgroundJobs {
    incoming_snapshots: IncomingSnapshots,
    outgoing_snapshots: OutgoingSnapshots,
    splits: PendingSplits,
    merges: MergeJobs,
    replicas_awaiting_merge: ReplicasAwaitingMerge,
    ttl_scheduler: TtlScheduler,
    load_meter: LoadMeter,
    history_budget: HistoryBudget,
    watch_polls: PendingWatchPolls,
    lock_scheduler: LockScheduler,
    consistent_snapshots: ConsistentSnapshots,
    exports: Exports,
    voter_removal_scans: VoterRemovalScans,
    quorum_loss_recoveries: QuorumLossRecoveries,
    background_reads: ReadJobScheduler,
    copy_pacer: BackgroundIoPacer,
    /// Whether the next `SweepTombstones` command, which deletes rows under a range tombstone, should be proposed. Set
    /// when a range deletion or an earlier sweep is applied.
    is_tombstone_sweep_due: bool,
    /// Shards whose leader may still have to finish a merge or a range deletion.
    shards_merging_or_deleting_ranges: BTreeSet<ShardId>,
}

/// What a store knows about the other stores, and the read confirmations that it exchanges with them.
#[derive(Default)]
struct OtherStoresState {
    liveness: peer_stores::PeerStoreLiveness,
    stores_low_on_disk: full_peers::StoresLowOnDisk,
    /// The flow control window for the bytes in flight to each other store.
    send_windows: SendWindows,
    read_confirmations: confirm::ReadConfirmationQueues,
}

/// The condition of a store's disk: its free space, its flush lag, and the corruption found on it.
#[derive(Default)]
struct DiskState {
    space: disk_space::DiskSpace,
    corruption: corruption::CorruptionTracker,
    write_throttle: WriteThrottle,
    /// Evidence of the first diverged raft log that any replica has detected.
    log_divergence: Option<LogDivergence>,
}

/// What a store last reported to its node, and when its next heartbeats to Prophet are due.
#[derive(Default)]
struct StatusReportingState {
    replica_status: status::ReportedReplicaStatus,
    timers: heartbeat::HeartbeatTimers,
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
        assert!(!id.is_none(), "store id must not be zero");
        let mut store = Store {
            replicas: Replicas::default(),
            cx: Context::new(id, incarnation, config, rng.fork(), KeySpace::open(view)?),
            jobs: BackgroundJobs::default(),
            replica_lifecycle: ReplicaLifecycleState::default(),
            peers: OtherStoresState::default(),
            disk_state: DiskState::default(),
            ready_cycle_state: ReadyCycleState::default(),
            status_reporting_state: StatusReportingState::default(),
        };
        store.cx.key_space.garbage.restart_grace_period(store.cx.config.group.election_ticks as u64);
        store.read_tombstones(view)?;
        for row in view.scan(Table::Group, &[], &[])? {
            let (key, _) = row?;
            let id = key.as_slice().try_into().map(u64::from_be_bytes);
            let id = id.map_err(|_| EngineError::CorruptRow("raft group key is not 8 bytes long".into()))?;
            store.load_replica(ShardId(id), view)?;
        }
        let installing = store.resume_snapshot_installations(view)?;
        store.jobs.incoming_snapshots = IncomingSnapshots::open(view, &installing)?;
        Ok(store)
    }

    /// Returns the id of this store.
    pub fn id(&self) -> StoreId {
        self.cx.store_id
    }

    /// Returns the evidence of a diverged raft log, if a replica has detected one. The node must then exit, because the
    /// logs of other replicas may have diverged unnoticed.
    pub fn log_divergence(&self) -> Option<LogDivergence> {
        self.disk_state.log_divergence
    }

    /// Records that the cluster has reached `version`. The recorded version never decreases, even if a new Prophet
    /// leader reports an older one.
    pub fn record_cluster_version(&mut self, version: ClusterVersion) {
        self.cx.cluster_version = self.cx.cluster_version.max(version);
    }

    /// Disables the per-request trace events. Call this when no simulator checks the trace of this store.
    pub fn disable_request_tracing(&mut self) {
        self.cx.traces_requests = false;
    }

    /// Emits a trace event for a raft message, a request or an order from Prophet that was not processed because it is
    /// stale or premature.
    fn trace_stale_message(&mut self, shard: ShardId, kind: StaleMessageKind) {
        self.cx.pending_output.trace_events.push(TraceEvent::StaleMessage { shard, kind });
    }

    /// Runs `work` on the raft group of `shard`. Returns `None` if there is no such group, or if `work` panics, in
    /// which case the replica is quarantined.
    fn with_group<T>(&mut self, shard: ShardId, work: impl FnOnce(&mut Group<KvMachine>) -> T) -> Option<T> {
        let group = self.replicas.group_mut(shard)?;
        match catch_panic(|| work(group)) {
            Ok(result) => Some(result),
            Err(fault) => {
                self.quarantine(shard, fault.0);
                None
            }
        }
    }

    /// Turns the replica of `shard` into a witness, which votes but applies no entries. Must be called before the first
    /// ready cycle.
    pub fn make_witness(&mut self, shard: ShardId) {
        self.with_group(shard, Group::become_witness);
    }

    /// Runs `work` on each active raft group, and quarantines the replicas on which it panics. `work` returns whether
    /// the group needs a ready cycle.
    fn with_each_active_group(&mut self, mut work: impl FnMut(&mut Group<KvMachine>) -> bool) {
        let mut failed = Vec::new();
        for (shard, open) in self.replicas.all_active() {
            match catch_panic(|| work(&mut open.group)) {
                Ok(true) => {
                    self.cx.dirty_shards.insert(shard);
                    self.status_reporting_state.replica_status.mark_dirty(shard);
                }
                Ok(false) => {}
                Err(fault) => failed.push((shard, fault.0)),
            }
        }
        self.quarantine_all(failed);
    }

    /// Proposes an internal command of the store. Returns the token that will identify the outcome, or `None` if the
    /// raft group rejects the proposal.
    fn propose(&mut self, shard: ShardId, command: &Command, proposer: InternalProposer) -> Option<u64> {
        self.try_propose(shard, command, proposer).ok()
    }

    /// Proposes an internal command like [`Self::propose`], but returns the reason if the proposal is rejected.
    fn try_propose(
        &mut self,
        shard: ShardId,
        command: &Command,
        proposer: InternalProposer,
    ) -> Result<u64, RejectionReason> {
        let token = self.cx.proposal_tokens.issue();
        let proposed = self.with_group(shard, |group| group.propose(token, command));
        self.mark_dirty(shard);
        proposed.unwrap_or(Err(RejectionReason::NotLeader))?;
        self.cx.proposal_tokens.record_proposer(token, shard, proposer);
        Ok(token)
    }

    /// Schedules the raft group of `shard` for the next ready cycle, and for the next status report.
    fn mark_dirty(&mut self, shard: ShardId) {
        self.cx.dirty_shards.insert(shard);
        self.status_reporting_state.replica_status.mark_dirty(shard);
    }

    /// Returns the status of all replicas, for the router and for administrators.
    pub fn status(&self) -> StoreStatus {
        StoreStatus {
            store: self.cx.store_id,
            routes: self.replicas.groups().filter_map(|(_, group)| shard_route_of(group)).collect(),
            quarantine_reasons: self.replicas.quarantine_reasons(),
        }
    }

    /// Recomputes the stats (size and content hash) of each replica from its rows, and returns the shards whose stored
    /// stats differ. Only tests and the simulator call this.
    pub fn find_stats_mismatches(&self, view: &View) -> Result<Vec<ShardId>, EngineError> {
        let mut mismatched = Vec::new();
        for (id, group) in
            self.replicas.groups().filter(|(id, _)| !self.replicas.is_in_state(*id, StateKind::Installing))
        {
            // Read the shard's stored stats from `view`, from which its rows are read too. The stats in the in-memory
            // state machine may already include entries that `view` does not contain.
            let Some(row) = ApplyState::read(view, id)?.filter(ApplyState::is_initialised) else { continue };
            let machine = KvMachine::decode(&row.machine_metadata)?;
            invariant!(machine.shard().id == id, "{id}: stored metadata belongs to another shard");
            if group.machine().is_some() && !machine.verify_stats(view)? {
                mismatched.push(id);
            }
        }
        Ok(mismatched)
    }
}

/// Returns the shard's descriptor, leader and term as known to `group`, or `None` if the replica has no data yet.
fn shard_route_of(group: &Group<KvMachine>) -> Option<ShardRoute> {
    let shard = group.machine()?.shard().clone();
    let (leader, term) = group.publishable_leader_and_term();
    let leader = shard.peer(leader).copied();
    Some(ShardRoute { shard, leader, term })
}
