//! The messages that nodes exchange. An [`Envelope`] carries one [`Body`] and the identity of its sender, and is
//! encoded as a version byte followed by postcard. Transport is left to the network layer.
//!
//! Invariants:
//! - an envelope with a different version byte is rejected;
//! - a response states whether a write took effect: [`DataReply::Refused`] means that it did not, and
//!   [`DataReply::OutcomeUnknown`] means that it may have.

mod absolute_ttl;
mod activity;
mod cluster_knowledge;
mod codec;
mod condition;
mod confirm;
mod consistent_snapshot;
mod data;
mod disk;
mod edit;
pub mod encoding;
mod forward;
mod goodbye;
mod health;
mod health_report;
mod key;
mod nodes;
mod op_error;
mod program;
mod prophet;
mod range;
mod refusal;
mod replay;
mod restore;
mod shared;
mod snapshot;
mod telemetry;
mod top;
mod traffic;
mod txn;
mod validate;
mod watch;
mod write_id;

pub use activity::{HotKey, SplitOrMergeCommand, StoreActivityReport};
use bytes::Bytes;
pub use cluster_knowledge::{ClusterPolicy, KnownClusterMetadata, NodeInventory};
pub(crate) use codec::strip_version;
pub use codec::{CodecError, ENCODING_VERSION, decode, encode, encode_into, encoded_size_bytes};
pub use condition::{NodeSlownessReport, SlowStore, SlownessCause};
pub use confirm::{LeadershipCheckKind, LeadershipCheckMessage};
pub use consistent_snapshot::{
    ChangedKeys, ConsistentSnapshotId, ConsistentSnapshotPage, ConsistentSnapshotReply, ConsistentSnapshotRow,
    ConsistentSnapshotStep, InvalidSnapshotId, ShardTtlClockReading, ShardViewRevision, SharedSnapshot,
};
pub use data::{DataReply, DataRequest, ExportedPage, Op, OpResult, PinnedViewId, ScanDetail, ValueWithTtl};
pub use disk::{
    DiskReply, DiskReport, DiskRequest, Fullness, LockPage, RepairState, ReplicaHashes, VerificationProgress,
};
pub use edit::{Edit, parse_integer};
pub use forward::{ForwardEnvelope, ForwardedRequest};
#[doc(hidden)]
pub use goodbye::ShutdownNotice;
pub use health::{Health, Problem, ProblemCode, ProphetHealthView, Severity};
pub use health_report::{HealthReport, SelfReportedCondition, StoreHealthReport};
pub use key::{
    ConditionalWriteResult, FoundValue, Read, ReadDetail, RecentWrite, Ttl, Value, Versioned, When, Write,
    WriteReplyDetail, WriteResult,
};
pub use nodes::{EtcdPortStatus, MemberInfo, StoreInfo, StoreState};
pub use op_error::{OpError, check_key_size, check_value_size};
pub use program::{
    Change, KeyCondition, KeyEvaluationState, KeyUse, PROGRAM_KEYS_MAX, Program, ProgramResult, REDIS_TXN_KEYS_MAX,
    Step, StepResult,
};
pub use prophet::{
    AdminRequest, JoinReply, JoinRequest, LeaderlessReplica, MembershipQuery, OperatorCommand, OperatorInfo,
    OperatorOutcome, OrphanedKeysServedElsewhere, ProphetRefusal, ProphetReply, ProphetRequest, SchedulingDecision,
    ShardHeartbeat, ShardRecoveryCommand, ShardStep, StoreHeartbeat, StoreHeartbeatResponse,
};
pub use range::{FrozenShard, RangeOp, RangeReply};
pub use refusal::{BusyKey, Refusal, RefusalCause, StaleSequenceNumber};
pub use replay::{StoredTxnResults, TxnDedupRecord};
pub use restore::{RestoreLoss, RestorePlan, RestoreQueryReply, RestoreReport, RestoreStateQuery};
use serde::{Deserialize, Serialize};
pub use shared::ZeroCopyGuard;
pub use snapshot::{SnapshotAck, SnapshotChunk, SnapshotId, SnapshotRow, SnapshotState};
pub use telemetry::{
    EventKind, LoadSample, NodeRunInfo, ProcessRunId, RecordContent, TelemetryCursor, TelemetryPage, TelemetryRecord,
};
pub use top::{ShardLoad, SlowAttempts, SlowRequest, TopEntry, TopUsageReport};
pub use traffic::ClientRequestCounters;
pub use txn::{
    CommittedKeyChange, KeysToUnlock, LockOwner, LockRequest, LongHeldLock, ObservedKey, TxnId, TxnOp, TxnReply,
};
pub use watch::{ChangeEvent, ChangeKind, PollOutcome, RevisionSpan, SpanUpdate, WatchPoll};
pub(crate) use write_id::DeduplicationScope;
pub use write_id::{SessionSequence, WriteId};

use crate::types::{
    CallId, DataDirVersion, Epoch, Incarnation, KeyRange, NodeToken, Peer, ReplicaId, ShardId, ShardRoute, StoreId,
};

/// A message together with the identity of its sender. The network layer fills in the sender's fields.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Envelope {
    /// The token that identifies the sender's data directory.
    pub from: NodeToken,
    /// The sender's store id, or zero if the sender has not registered a store yet.
    pub from_store: StoreId,
    /// Identifies the sender's current run. It changes with each start of the node.
    pub from_incarnation: Incarnation,
    /// The run of the receiver that the sender is addressing. A receiver that has restarted since rejects the envelope,
    /// so that a request sent before a restart is never proposed after it.
    pub to_incarnation: Incarnation,
    /// Sequence number, increasing within one run of the sender. An envelope whose number has been seen before is a
    /// duplicate.
    pub seq: u64,
    /// The number of the last durable write batch in the sender's data directory. A stale copy of that directory lacks
    /// this batch, which lets peers detect the copy.
    pub sender_last_durable_batch: u64,
    /// The payload of the envelope.
    pub body: Body,
}

/// The payload of an [`Envelope`], with one variant for each kind of message.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Body {
    /// A raft message between two replicas.
    Raft(RaftMessage),
    /// A raft message between two members of Prophet's group. Includes the sender's addresses, because the receiver may
    /// not know a new member yet.
    MemberRaft {
        /// The sender's id and addresses, if the sender knows its own member record.
        from: Option<Box<MemberInfo>>,
        /// The raft message.
        message: RaftMessage,
    },
    /// Announces the addresses of a Prophet member that knows no leader.
    MemberAnnouncement {
        /// The member that announces its addresses.
        from: Box<MemberInfo>,
        /// Whether another member has forwarded the announcement to the leader.
        is_forwarded: bool,
    },
    /// Notifies a former member of Prophet's group that it was removed.
    MemberRemoved(ReplicaId),
    /// A chunk of the rows of a raft snapshot.
    SnapshotChunk(Box<SnapshotChunk>),
    /// Acknowledges a chunk of a raft snapshot.
    ChunkAck(SnapshotAck),
    /// Notifies a replica that it was removed.
    ReplicaRemoved(ReplicaRemovalNotice),
    /// A store-level heartbeat, which replaces the raft heartbeats of all quiesced groups on the sending store.
    StoreAlive {
        /// The shards for which this heartbeat does not replace raft heartbeats. Both stores have a replica of each of
        /// them, but the sender's replica is out of service.
        excluded_shards: Vec<ShardId>,
    },
    /// An RPC request. The response carries the same call id.
    Request {
        /// The id that matches the response to this request.
        call: CallId,
        /// The payload of the request.
        request: Request,
    },
    /// The response to an RPC request.
    Response {
        /// The call id of the corresponding request.
        call: CallId,
        /// The payload of the response.
        response: Response,
    },
    /// A batch of requests and responses that confirm leadership for linearizable reads.
    LeadershipChecks(Vec<LeadershipCheckMessage>),
    /// A batch of raft messages, possibly for different shards.
    RaftBatch(Vec<RaftMessage>),
    /// On the raft channel, asks the store that dialled the connection for its addresses.
    ///
    /// On the member and Prophet channels, it has another meaning. It tells a joining or registering node that the
    /// sender restricts the addresses that it dials, because the cluster may be running on copied data directories. The
    /// receiver must then also dial only addresses that it has learned from this cluster.
    RequestAddresses,
    /// The response to [`Self::RequestAddresses`]: Prophet's latest record of the sending store.
    StoreAddresses(Box<StoreInfo>),
    /// How full the sending store's disk is. Sent on each change, and with each [`Self::StoreAlive`] while the disk is
    /// full.
    DiskFullness(Fullness),
    /// Notifies a member of Prophet's raft group that it was removed from the group, and that its node should join
    /// again as a new member. After [`Self::MemberRemoved`], in contrast, the node does not rejoin.
    MemberReplaced(ReplicaId),
    /// A store-level heartbeat like [`Self::StoreAlive`] that also carries the sender's wall clock. Requires
    /// [`crate::types::ClusterVersion::RELEASE_0_2_0`].
    AliveWithWallClock {
        /// The shards that both stores replicate, but whose replica on the sender is out of service. The receiver must
        /// not take this heartbeat as evidence that those replicas are alive.
        excluded_shards: Vec<ShardId>,
        /// The sender's wall clock, in milliseconds since the Unix epoch.
        unix_millis: u64,
    },
}

impl Body {
    /// Returns whether this message is the request with the id `call`.
    pub fn is_request_with_id(&self, call: CallId) -> bool {
        matches!(self, Body::Request { call: own, .. } if *own == call)
    }
}

/// A raft message in raft-rs's protobuf encoding, together with its sender and recipient.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct RaftMessage {
    /// The shard whose raft group the message belongs to.
    pub shard: ShardId,
    /// The sending replica.
    pub from: Peer,
    /// The receiving replica.
    pub to: Peer,
    /// The epoch of the sender's shard descriptor, or [`Epoch::NONE`] if the sender has no descriptor yet.
    pub epoch: Epoch,
    /// The sender's key range, set when the receiver may have no data yet: with a snapshot, and until the receiver's
    /// first acknowledgement. A store uses it to avoid creating a replica that overlaps an existing one.
    pub range: Option<KeyRange>,
    /// On a leader's heartbeat, signals that the group is quiescing and carries the leader's last log index. A follower
    /// may quiesce too if its log ends at that index and is fully committed. On a response, signals that the message
    /// must not wake the leader.
    pub quiesce_index: Option<u64>,
    /// The encoded `eraftpb::Message` of raft-rs.
    pub message: Bytes,
}

impl std::fmt::Debug for RaftMessage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Raft({} {:?} -> {:?}, {} bytes)", self.shard, self.from, self.to, self.message.len())
    }
}

/// An opaque message, encoded by the etcd layer.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct EtcdMessage(pub Bytes);

/// Prints only the length, because the message may contain secrets.
impl std::fmt::Debug for EtcdMessage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

/// Notice that a replica was removed from its shard. Applies only to this replica id, and only if `epoch` is newer than
/// the replica's own epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaRemovalNotice {
    /// The shard from which the replica was removed.
    pub shard: ShardId,
    /// The removed replica.
    pub replica: ReplicaId,
    /// An epoch of the shard in which the removed replica is no longer a member. A replica that sends this
    /// `ReplicaRemovalNotice` also vouches that another copy of the rows exists, for the key range that the shard had
    /// at `epoch.version`.
    pub epoch: Epoch,
}

/// A request to another node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Request {
    /// Reads or writes keys of a shard on the receiving store.
    Data(DataRequest),
    /// Requests the shard routes and store addresses that the receiving store knows.
    Routes,
    /// A request to Prophet's leader.
    Prophet(ProphetRequest),
    /// Requests that the sender be added to Prophet's group. May be sent to any member.
    Join(JoinRequest),
    /// Requests the latest version of the sender's data directory that the receiver has seen. A version consists of a
    /// start count and a number of durable write batches. A starting node uses it to check that its directory is not a
    /// stale copy.
    GetDataDirVersion,
    /// Makes the receiver record the current version of the sender's data directory. Sent once the node has verified
    /// that its directory descends from the version returned by [`Self::GetDataDirVersion`].
    RecordDataDirVersion,
    /// Requests the current health report of any node.
    HealthReport,
    /// Requests the replicas and the cluster metadata that a store's node holds, in preparation for a recovery from
    /// quorum loss.
    RecoveryInventory,
    /// Checks whether a store or a Prophet member responds.
    Ping,
    /// Makes a store relay a request to a third node, and relay the response back.
    Forward(Box<ForwardEnvelope>),
    /// A request to Prophet's leader that a store relays on behalf of another node.
    RelayedProphet {
        /// The node that issued the request.
        node: NodeToken,
        /// The relayed request.
        request: ProphetRequest,
    },
    /// Requests the counters of the client requests that a store's node has served.
    ClientRequestCounters,
    /// Checks whether a store's node is still coordinating this transaction.
    IsTxnActive(TxnId),
    /// Requests the locks that have been held for too long in the shards that a store leads.
    LongHeldLocks,
    /// Executes one step of a consistent snapshot on a store.
    ConsistentSnapshot(ConsistentSnapshotId, ConsistentSnapshotStep),
    /// Polls a store for changes to watched keys.
    PollWatchedKeys(Box<WatchPoll>),
    /// Resolves a Redis `SCAN` cursor to its key, on the node that issued the cursor.
    ResolveScanCursor(u64),
    /// Checks whether a store's node recognizes the issuer of a watch resume token, which is one run of some node.
    KnowsWatchTokenIssuer(u64),
    /// A request about a store's disk, such as for a copy of a corrupt value or for a scrub.
    Disk(DiskRequest),
    /// Requests the busiest users, client addresses and keys of a store's node, and its slow requests.
    TopUsage,
    /// A request of the etcd layer to its counterpart on another store's node.
    Etcd(EtcdMessage),
    /// Requests the load samples and events that the sender does not have yet.
    Telemetry(TelemetryCursor),
    /// Requests a node's state in a restore from volume snapshots.
    GetRestoreState(Box<RestoreStateQuery>),
    /// Checks whether a store's node enforces this version of the [`ClusterPolicy`] (users, settings and drains), or a
    /// later one. If not, that node immediately fetches the policy from Prophet.
    HasPolicyVersion(u64),
    /// Requests the number of recent client requests per shard on a store's node.
    RequestCountsByShard,
    /// Requests the wall clock of a store's node. Requires [`crate::types::ClusterVersion::RELEASE_0_2_0`].
    WallClock,
    /// Asks the node that takes the shared consistent snapshots for scans to include this range in its next one.
    /// Requires [`crate::types::ClusterVersion::RELEASE_0_2_0`].
    AcquireSharedSnapshot(KeyRange),
    /// Releases a snapshot obtained with [`Self::AcquireSharedSnapshot`] once the reader has finished. Sent to the
    /// store that served that request. Requires [`crate::types::ClusterVersion::RELEASE_0_2_0`].
    ReleaseSharedSnapshot(ConsistentSnapshotId),
}

impl Request {
    /// Returns whether the request may change state, so that the caller cannot simply retry it.
    pub fn is_write(&self) -> bool {
        match self {
            Request::Data(data) => !data.op.is_read(),
            Request::Prophet(request) | Request::RelayedProphet { request, .. } => request.changes_cluster(),
            Request::Forward(forward) => match &forward.request {
                ForwardedRequest::Data(data) => !data.op.is_read(),
                ForwardedRequest::Prophet(request) => request.changes_cluster(),
                ForwardedRequest::Etcd(_) => true,
                _ => false,
            },
            Request::Etcd(_) => true,
            _ => false,
        }
    }
}

impl From<ForwardedRequest> for Request {
    fn from(request: ForwardedRequest) -> Request {
        match request {
            ForwardedRequest::Ping => Request::Ping,
            ForwardedRequest::Data(request) => Request::Data(request),
            ForwardedRequest::Prophet(request) => Request::Prophet(request),
            ForwardedRequest::Poll(poll) => Request::PollWatchedKeys(poll),
            ForwardedRequest::KnowsWatchTokenIssuer(issuer) => Request::KnowsWatchTokenIssuer(issuer),
            ForwardedRequest::Etcd(call) => Request::Etcd(call),
        }
    }
}

/// The response to a [`Request`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Response {
    /// Response to [`Request::Data`].
    Data(DataReply),
    /// Response to [`Request::Routes`].
    Routes {
        /// The shards and their leaders, as far as the store knows them.
        routes: Vec<ShardRoute>,
        /// The known stores and their addresses.
        stores: Vec<StoreInfo>,
    },
    /// Response to [`Request::Prophet`].
    Prophet(ProphetReply),
    /// Response to [`Request::Join`].
    Join(JoinReply),
    /// Response to [`Request::GetDataDirVersion`]: the version of the requester's data directory that the responder had
    /// recorded. Also acknowledges [`Request::RecordDataDirVersion`], with `None`.
    DataDirVersion(Option<DataDirVersion>),
    /// Response to [`Request::GetDataDirVersion`] if an administrator has declared the requester's store lost, and its
    /// shards have continued without it.
    RequesterDeclaredLost,
    /// Response to [`Request::HealthReport`].
    HealthReport(Box<HealthReport>),
    /// Response to [`Request::Ping`].
    Pong,
    /// Response to [`Request::Forward`]: the request was not relayed, so it had no effect.
    NotForwarded,
    /// Response to [`Request::Forward`]: the request was relayed but got no response, so it may have taken effect.
    NoResponse,
    /// Response to [`Request::RecoveryInventory`].
    Inventory(Box<NodeInventory>),
    /// Response to [`Request::ClientRequestCounters`].
    Traffic(Box<ClientRequestCounters>),
    /// Response to [`Request::IsTxnActive`]: whether the node is still coordinating the transaction.
    IsTxnActive(bool),
    /// Response to [`Request::LongHeldLocks`].
    LongHeldLocks(Vec<LongHeldLock>),
    /// Response to [`Request::ConsistentSnapshot`] and [`Request::ReleaseSharedSnapshot`].
    ConsistentSnapshot(ConsistentSnapshotReply),
    /// Response to [`Request::PollWatchedKeys`]. The error explains why the store cannot serve the watch at the moment.
    WatchUpdates(Result<Vec<SpanUpdate>, String>),
    /// Response to [`Request::ResolveScanCursor`]: the cursor's key, or `None` if the node does not know the cursor.
    ResolvedScanCursor(Option<Bytes>),
    /// Response to [`Request::KnowsWatchTokenIssuer`].
    KnowsWatchTokenIssuer(bool),
    /// Response to [`Request::Disk`].
    Disk(DiskReply),
    /// Response to [`Request::TopUsage`], with the id of the responding store.
    Top(crate::types::StoreId, Box<TopUsageReport>),
    /// Response to [`Request::Etcd`].
    Etcd(EtcdMessage),
    /// Response to [`Request::Telemetry`].
    Telemetry(Box<TelemetryPage>),
    /// Response to [`Request::GetRestoreState`].
    RestoreState(RestoreQueryReply),
    /// Response to [`Request::HasPolicyVersion`].
    HasPolicyVersion(bool),
    /// Response to [`Request::Ping`] if the node is running but its store has made no progress for an election timeout,
    /// for example because of a hung disk.
    StoreStalled,
    /// Response to [`Request::RequestCountsByShard`], with the id of the responding store.
    ShardLoad(crate::types::StoreId, Box<ShardLoad>),
    /// Response to [`Request::WallClock`]: the responding store, and its clock in milliseconds since the Unix epoch.
    WallClock(StoreId, u64),
    /// Response to [`Request::AcquireSharedSnapshot`]. The error explains why no consistent snapshot could be taken.
    SharedSnapshot(Result<SharedSnapshot, String>),
}
