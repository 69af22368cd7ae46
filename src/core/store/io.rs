//! The inputs, outputs and configuration of a store.

use std::{collections::BTreeMap, fmt, time::Duration};

use bytes::Bytes;

use super::{ReadJob, ReadResult, Ticket};
use crate::{
    config::{ClusterSettings, Config},
    engine::View,
    raft::GroupConfig,
    types::{Instant, ReplicaId, ShardId, ShardRoute, StoreId, TraceEvent},
    wire::{
        ConsistentSnapshotId, ConsistentSnapshotReply, ConsistentSnapshotStep, DataReply, DataRequest, DiskReply,
        FrozenShard, Fullness, LeaderlessReplica, LeadershipCheckMessage, LockOwner, LongHeldLock, MembershipQuery,
        OperatorCommand, OrphanedKeysServedElsewhere, RaftMessage, RangeReply, RepairState, ReplicaRemovalNotice,
        ShardHeartbeat, SnapshotAck, SnapshotChunk, SpanUpdate, SplitOrMergeCommand, StoreActivityReport,
        StoreHealthReport, StoreHeartbeatResponse, WatchPoll,
    },
};

/// The repair status of a value that is corrupt on this node's disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CorruptionStatus {
    /// The progress of the repair, which tells whether another replica may still have an intact copy.
    pub repair_state: RepairState,
    /// Whether a plain write can replace the value without reading it. See [`crate::shard::version_of_corrupt_value`].
    pub can_overwrite_value: bool,
}

/// An event that the driver passes to [`Store::step`](super::Store::step).
#[derive(Debug)]
pub enum Input {
    /// A tick of the logical raft clock.
    Tick,
    /// A raft message from another store.
    Raft(RaftMessage),
    /// A chunk of an incoming raft snapshot.
    SnapshotChunk(Box<SnapshotChunk>),
    /// The receiver's acknowledgement of a snapshot chunk that this store sent.
    SnapshotChunkAck(SnapshotAck),
    /// A client request for one shard.
    Request {
        /// Identifies the sender, for the response.
        ticket: Ticket,
        /// The arrival time of the request, on the node's clock.
        arrived: Instant,
        /// The operation, with its shard, epoch and timeout.
        request: DataRequest,
    },
    /// Prophet's response to the store heartbeat: the cluster settings, and the replicas to create or recover.
    StoreHeartbeatResponse(StoreHeartbeatResponse),
    /// Prophet's response to the shard heartbeats: membership changes and leadership transfers to execute.
    OperatorCommands(Vec<OperatorCommand>),
    /// Prophet's response to [`Send::RequestSplitIds`].
    SplitIdsResponse {
        /// The shard to split.
        shard: ShardId,
        /// The ids of the new shard and of its replicas, or `None` if Prophet cannot allocate ids at the moment.
        ids: Option<(ShardId, Vec<ReplicaId>)>,
    },
    /// A peer reports that a replica on this store was removed from its shard.
    RemovedByPeer(ReplicaRemovalNotice),
    /// Prophet reports that a replica on this store was removed from its shard. Unlike a peer, Prophet holds no rows,
    /// so this report does not prove that another copy of them exists.
    RemovedByProphet(ReplicaRemovalNotice),
    /// Prophet reports that other replicas serve these keys, so the store can delete their rows from its orphaned
    /// ranges.
    OrphanedKeysServedElsewhere(Vec<OrphanedKeysServedElsewhere>),
    /// A liveness message from another store.
    StoreAlive {
        /// The sending store.
        store: StoreId,
        /// Shards whose replica on the sending store is quarantined.
        without: Vec<ShardId>,
        /// The sender's wall clock in Unix milliseconds, if the cluster version supports it.
        wall_clock: Option<u64>,
    },
    /// Another store reports how full its disk is.
    PeerDiskFullness(StoreId, Fullness),
    /// Prophet needs a heartbeat from every shard that this store leads, including the quiesced ones.
    ReportAllShards,
    /// The connection to the given store is broken, so messages to it are being lost.
    StoreUnreachable(StoreId),
    /// The process of the given store has probably exited.
    StoreExited(StoreId),
    /// A new measurement of the local disk.
    DiskSpace {
        /// The total size of the disk in bytes.
        capacity: u64,
        /// The free space on the disk in bytes.
        available: u64,
    },
    /// The node is shutting down: transfer all leaderships to other stores.
    TransferLeaderships,
    /// The node is shutting down but still leads some shards. Retry the leadership transfer wherever none is in
    /// progress, at most twice per replica.
    RetryLeaderTransfers,
    /// A request for this store's health report.
    HealthReport(Ticket),
    /// Requests and responses of the protocol that confirms leadership for linearizable reads.
    LeadershipConfirmations {
        /// The sending store.
        store: StoreId,
        /// The leadership confirmation requests and responses for all shards, batched into one message.
        confirmations: Vec<LeadershipCheckMessage>,
    },
    /// A batch of raft messages from another store.
    RaftBatch(Vec<RaftMessage>),
    /// The result of a [`Send::RunReadJob`] job, from a reader thread.
    ReadJobFinished(Box<ReadResult>),
    /// A request to take, read or release this store's part of a consistent snapshot, which is a point-in-time view
    /// across shards.
    ConsistentSnapshot(Ticket, ConsistentSnapshotId, Box<ConsistentSnapshotStep>),
    /// A timer for the write pause of a consistent snapshot has fired, after half of the pause or at its end. Raft
    /// ticks are too coarse to time the pause.
    WritePauseTimerFired {
        /// The consistent snapshot that paused writes.
        snapshot: ConsistentSnapshotId,
        /// True if the timer marks the end of the write pause, and false if it marks the halfway point.
        has_expired: bool,
    },
    /// A long-poll request for key changes, which a node sends on behalf of its watch clients.
    Poll(Ticket, Box<WatchPoll>),
    /// Prophet's split and merge orders, in response to [`Send::LoadReport`].
    SplitAndMergeCommands(Vec<SplitOrMergeCommand>),
    /// The result of a [`Send::AbsorbRequest`], which asks a shard's left neighbour to absorb it in a merge.
    AbsorbResponse {
        /// The shard that has stopped serving, and has asked its left neighbour to absorb it in a merge.
        shard: ShardId,
        /// The response of the left neighbour, which was asked to absorb the frozen shard, or `None` if it did not
        /// respond.
        response: Option<Box<RangeReply>>,
    },
    /// The full set of known corrupt values that are not repaired yet, by key.
    CorruptValues(BTreeMap<Bytes, CorruptionStatus>),
    /// A scrub found that the rows of this shard do not match its stats.
    StatsMismatch(ShardId),
    /// A request for the store's part of the disk report or, if the flag is set, for the hashes of its replicas.
    DiskReportRequest(Ticket, bool),
    /// A scan from [`Send::RunOffloadedScan`] that hit a lock, an expired key or corruption. The store must execute it
    /// again itself.
    RetryOffloadedScan(Ticket, Box<DataRequest>),
}

impl Input {
    /// Deducts the time that a request has spent queued, from its arrival until `clock`, from its timeout, and from any
    /// TTL that must end at a fixed point in time. Does nothing for other inputs.
    pub fn deduct_queue_time(&mut self, clock: Instant) {
        if let Input::Request { arrived, request, .. } = self {
            let waited = clock.since(*arrived);
            request.timeout = request.timeout.saturating_sub(waited);
            crate::shard::deduct_wait_from_ttls(&mut request.op, waited);
        }
    }

    /// Returns the payload size in bytes, for memory accounting. Inputs that are always small count as zero.
    pub fn bytes(&self) -> usize {
        match self {
            Input::Raft(message) => message.message.len(),
            Input::RaftBatch(messages) => {
                messages.iter().map(|message| size_of_val(message) + message.message.len()).sum()
            }
            Input::SnapshotChunk(chunk) => chunk.bytes() as usize,
            Input::Request { request, .. } => request.op.bytes(),
            Input::Poll(_, poll) => {
                poll.spans.iter().map(|span| size_of_val(span) + span.range.start.len() + span.range.end.len()).sum()
            }
            Input::LeadershipConfirmations { confirmations, .. } => size_of_val(&confirmations[..]),
            _ => 0,
        }
    }
}

/// An output of the store: a message to send, or a task for the node to run.
#[derive(Debug, PartialEq)]
pub enum Send {
    /// A raft message to another store.
    Raft {
        /// The destination store.
        to: StoreId,
        /// Whether to send the message over the separate connection for large messages.
        bulk: bool,
        /// The raft message with its routing header.
        message: RaftMessage,
    },
    /// A chunk of an outgoing raft snapshot.
    SnapshotChunk {
        /// The destination store.
        to: StoreId,
        /// The chunk with its rows.
        chunk: Box<SnapshotChunk>,
    },
    /// The acknowledgement of a received snapshot chunk.
    SnapshotChunkAck {
        /// The destination: the store that sent the chunk.
        to: StoreId,
        /// The progress or the result of the snapshot transfer.
        ack: SnapshotAck,
    },
    /// The response to an [`Input::Request`].
    Reply {
        /// Identifies the sender of the request.
        ticket: Ticket,
        /// The result of the request.
        reply: DataReply,
    },
    /// The store's heartbeat to Prophet.
    StoreHeartbeat(StoreStats),
    /// Heartbeats to Prophet for the shards that this store leads.
    ShardHeartbeats(Vec<ShardHeartbeat>),
    /// Notifies a replica that it was removed from its shard.
    ReplicaRemovedNotice {
        /// The store of the removed replica.
        to: StoreId,
        /// The removed replica, and the epoch that proves its removal.
        removal: ReplicaRemovalNotice,
    },
    /// A message that tells another store that this store is still running.
    StoreAlive {
        /// The destination store.
        to: StoreId,
        /// The shards that both stores replicate, and for which the sending store's replica is quarantined.
        without: Vec<ShardId>,
        /// This node's wall clock in Unix milliseconds. Sent only from cluster version `RELEASE_0_2_0` on.
        wall_clock: Option<u64>,
    },
    /// Reports to another store how full this store's disk is.
    DiskFullness {
        /// The destination store.
        to: StoreId,
        /// The kinds of writes for which the disk has no space.
        fullness: Fullness,
    },
    /// Asks Prophet whether these replicas are still members of their shards.
    CheckMembership(Vec<MembershipQuery>),
    /// Requests ids from Prophet for the new shard of a split and for its replicas.
    RequestSplitIds {
        /// The shard to split.
        shard: ShardId,
        /// The number of replicas that the new shard will have.
        replicas: u32,
    },
    /// Reports to the node that the route or the quarantine status of some replicas changed.
    ReplicaStatusChanges(StoreStatusDelta),
    /// The response to [`Input::HealthReport`].
    HealthReport {
        /// Identifies the sender of the request.
        ticket: Ticket,
        /// The store's health report.
        report: Box<StoreHealthReport>,
    },
    /// Requests and responses of the protocol that confirms leadership for linearizable reads.
    LeadershipConfirmations {
        /// The destination store.
        to: StoreId,
        /// The leadership confirmation requests and responses of all shards for store `to`, batched into one message.
        confirmations: Vec<LeadershipCheckMessage>,
    },
    /// A disk read that the node must run on a reader thread. The result comes back as [`Input::ReadJobFinished`].
    RunReadJob(Box<ReadJob>),
    /// Reports locks that were held for too long. The node resolves their transaction, unless its coordinator is still
    /// working on it.
    OverdueLocks(Box<OverdueTxnKeys>),
    /// The response to [`Input::ConsistentSnapshot`].
    ConsistentSnapshotResponse {
        /// Identifies the sender of the request.
        ticket: Ticket,
        /// The store's reply to the requested operation on a consistent snapshot, such as pausing writes or reading a
        /// page.
        reply: ConsistentSnapshotReply,
    },
    /// The response to [`Input::Poll`].
    WatchPollResponse {
        /// Identifies the node's long-poll request for key changes.
        ticket: Ticket,
        /// The key changes for the watched ranges, or the reason why the store rejected the request.
        polled: Result<Vec<SpanUpdate>, String>,
    },
    /// Reports the load of this store's shards to Prophet, which uses it to order splits and merges.
    LoadReport(Box<StoreActivityReport>),
    /// A frozen shard that the node must send to its left neighbour for a merge. The result comes back as
    /// [`Input::AbsorbResponse`].
    AbsorbRequest {
        /// The frozen shard that is being merged.
        shard: ShardId,
        /// The first key of the frozen shard, by which the node finds the left neighbour.
        start: Bytes,
        /// The encoded state machine and the rows of the frozen shard.
        right: Box<FrozenShard>,
        /// Whether the left neighbour has already absorbed the frozen shard's rows. If so, this call only asks whether
        /// all members of that neighbour have applied the merge.
        is_status_check: bool,
    },
    /// The response to [`Input::DiskReportRequest`].
    DiskResponse {
        /// Identifies the sender of the request.
        ticket: Ticket,
        /// The requested information: the store's disk report, or the state hashes of its replicas.
        reply: DiskReply,
    },
    /// A scan that the node must execute outside the store's ready cycles. The node also sends the response to the
    /// client.
    RunOffloadedScan(Box<OffloadedScan>),
}

/// A finished page of a consistent snapshot or an export, ready to be sent.
pub struct PageResponse {
    pub reply: Send,
    /// The size of the page's rows in bytes.
    pub row_bytes: u64,
    /// The shard and the error message, if the read hit a corrupt row.
    pub corruption: Option<(ShardId, String)>,
}

/// A scan request that is ready to run outside the store's event loop, on any thread. Its raft read index is already
/// confirmed, and it carries the view to read from.
pub struct OffloadedScan {
    /// Identifies the sender of the request, for the response.
    pub ticket: Ticket,
    /// The scan request, with its remaining timeout.
    pub request: DataRequest,
    pub(super) view: View,
    /// The scan's result must not contain a value that expires before this time, in milliseconds on the shard's TTL
    /// clock.
    pub(super) expiry_cutoff_millis: u64,
    /// The time on the shard's TTL clock, in milliseconds, from which the remaining TTLs in the page are computed.
    pub(super) shard_time_millis: u64,
}

impl fmt::Debug for OffloadedScan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OffloadedScan").field("ticket", &self.ticket).field("request", &self.request).finish()
    }
}

impl PartialEq for OffloadedScan {
    fn eq(&self, other: &OffloadedScan) -> bool {
        (self.ticket, &self.request) == (other.ticket, &other.request)
    }
}

/// Keys of one shard that a transaction has kept locked for longer than expected.
#[derive(Debug, PartialEq)]
pub struct OverdueTxnKeys {
    /// A summary of the locks: their shard, their transaction's id and their age.
    pub lock: LongHeldLock,
    /// The transaction that holds the locks.
    pub owner: LockOwner,
    /// The locked keys, in ascending order.
    pub keys: Vec<Bytes>,
}

/// The part of a store heartbeat that the store fills in. The driver adds the node's addresses and labels.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct StoreStats {
    /// The number of replicas on the store.
    pub shard_count: u64,
    /// The number of shards that the store leads.
    pub leader_count: u64,
    /// The total size of the keys and values of all replicas, in bytes.
    pub stored_bytes: u64,
    /// The quarantined replicas. The replica id is zero if the replica's metadata is unreadable.
    pub quarantined_replicas: Vec<(ShardId, ReplicaId)>,
    /// Replicas with data that Prophet may need for a recovery: those that know no leader and, while a recovery is
    /// being planned, also the learners of the affected shards and the followers that missed a split.
    pub leaderless_replicas: Vec<LeaderlessReplica>,
    /// The orphaned ranges: rows of former replicas that the store keeps because no other copy is known.
    pub orphaned_ranges: Vec<LeaderlessReplica>,
    /// The shards that Prophet has asked about in order to recover them, and for which this store has no data.
    pub recovering_shards_without_data: Vec<ShardId>,
    /// The total size of the disk in bytes.
    pub disk_capacity_bytes: u64,
    /// Bytes that clients may still write: the free disk space, including reusable space in the data files, minus
    /// [`StoreConfig::disk_reserve`].
    pub available_disk_bytes: u64,
    /// The interval until the store's next heartbeat.
    pub heartbeat_interval: Duration,
}

/// The messages and trace events that one ready cycle of a store produces.
#[derive(Debug, Default)]
pub struct StoreReady {
    /// Messages that may be sent before the ready cycle's batch is committed.
    pub send_before_commit: Vec<Send>,
    /// Messages that must not be sent until the ready cycle's batch is committed.
    pub send_after_commit: Vec<Send>,
    /// Trace events for the simulator and the metrics.
    pub trace_events: Vec<TraceEvent>,
}

impl StoreReady {
    /// Queues the response to a request, to be sent without waiting for the batch to commit.
    pub(super) fn reply(&mut self, ticket: Ticket, reply: DataReply) {
        self.send_before_commit.push(Send::Reply { ticket, reply });
    }

    /// Returns whether there are no messages and no trace events for the driver.
    pub(super) fn is_empty(&self) -> bool {
        self.send_before_commit.is_empty() && self.send_after_commit.is_empty() && self.trace_events.is_empty()
    }
}

/// The configuration of a store.
#[derive(Clone, Debug)]
pub struct StoreConfig {
    /// The configuration of each raft group.
    pub group: GroupConfig,
    /// The interval between store heartbeats. It is shortened if necessary, so that several heartbeats are sent within
    /// the time after which the cluster considers a silent store down.
    pub store_heartbeat_interval: Duration,
    /// The interval between shard heartbeats. It is shortened if necessary, so that several heartbeats fit into the
    /// time after which the cluster settings declare a silent store down.
    pub shard_heartbeat_interval: Duration,
    /// The cluster settings. Prophet replaces them at runtime.
    pub settings: ClusterSettings,
    /// The maximum size of a key in bytes.
    pub key_bytes_max: usize,
    /// The maximum size of a value in bytes.
    pub value_bytes_max: usize,
    /// The maximum number of pending requests.
    pub pending_requests_max: usize,
    /// The maximum total size of pending requests in bytes. A pending write sits in a raft log, and so in memory.
    pub pending_request_bytes_max: usize,
    /// The maximum bytes of read results per ready cycle. The results stay in memory until the network has sent them.
    pub response_bytes_max: u64,
    /// The free disk space, in bytes, below which client writes are rejected. Below half of this reserve, followers
    /// also drop the entries that their leaders send.
    pub disk_reserve: u64,
    /// The lowest replica id created after the last [restore](crate::restore). Replicas with a lower id are fenced:
    /// they do not take part in raft, and only keep their data for a recovery.
    pub first_replica_id_after_restore: ReplicaId,
    /// The approximate size of a snapshot chunk in bytes.
    pub snapshot_chunk_bytes: u64,
    /// The maximum number of concurrent outgoing raft snapshots. The limit on concurrent exports is half of this.
    pub outgoing_snapshots_max: usize,
    /// The maximum number of unacknowledged snapshot chunks that this store may have in flight.
    pub snapshot_chunks_in_flight_max: u32,
    /// The interval at which replicas check with Prophet that they are still members of their shards.
    pub membership_check_interval: Duration,
    /// The memory limit, in bytes, for the change history that serves watches.
    pub watch_history_bytes_max: usize,
    /// The memory limit, in bytes, for the change history that serves a continuous backup.
    pub backup_history_bytes_max: usize,
}

impl StoreConfig {
    /// Builds the store's configuration from the node's configuration and the cluster settings.
    pub fn new(config: &Config, settings: ClusterSettings) -> StoreConfig {
        StoreConfig {
            group: GroupConfig::new(config),
            store_heartbeat_interval: config.replication.store_heartbeat_duration,
            shard_heartbeat_interval: config.replication.shard_heartbeat_duration,
            settings,
            key_bytes_max: config.limits.key_bytes_max,
            value_bytes_max: config.limits.value_bytes_max,
            pending_requests_max: config.limits.requests_in_flight_max * 8,
            pending_request_bytes_max: config.limits.requests_bytes_max(),
            response_bytes_max: config.limits.cycle_response_bytes_max(),
            disk_reserve: config.limits.disk_reserve,
            first_replica_id_after_restore: ReplicaId::NONE,
            snapshot_chunk_bytes: config.snapshot.snap_chunk_size.min(config.limits.snapshot_chunk_bytes_max()),
            outgoing_snapshots_max: config.limits.outgoing_snapshots_max(),
            snapshot_chunks_in_flight_max: config.snapshot.max_concurrency_snap_chunks as u32,
            membership_check_interval: config.replication.shard_state_check_duration,
            watch_history_bytes_max: config.limits.watch_history_bytes_max(),
            backup_history_bytes_max: config.limits.backup_history_bytes_max(),
        }
    }
}

/// An incremental update to a [`StoreStatus`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoreStatusDelta {
    /// Routes that are new or have changed.
    pub changed_routes: Vec<ShardRoute>,
    /// Shards that no longer have a usable replica on this store.
    pub removed_shards: Vec<ShardId>,
    /// The full set of quarantined replicas with their reasons, or `None` if the set is unchanged.
    pub quarantined: Option<BTreeMap<ShardId, String>>,
}

/// The status of a store's replicas, for the router and for administrators.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoreStatus {
    /// The id of the store.
    pub store: StoreId,
    /// The route of each shard, as its local replica knows it.
    pub routes: Vec<ShardRoute>,
    /// The quarantined replicas, each with the reason for its quarantine.
    pub quarantine_reasons: BTreeMap<ShardId, String>,
}
