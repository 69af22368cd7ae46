//! Messages between nodes. An [`Envelope`] carries one [`Body`] with the identity of its sender. It is encoded as a
//! version byte and postcard. How an envelope travels is the network's affair.
//!
//! Invariants:
//! - an envelope of another version is refused;
//! - an answer says whether a write happened: [`DataReply::Refused`] means "it did not", [`DataReply::Unknown`] means
//!   "it may have".

mod activity;
mod checkup;
mod codec;
mod condition;
mod confirm;
mod cut;
mod data;
mod disk;
mod edit;
pub mod encoding;
mod forward;
mod goodbye;
mod health;
mod key;
mod knowledge;
mod named_ends;
mod nodes;
mod program;
mod prophet;
mod range;
mod refusal;
mod replay;
mod restore;
mod shared;
mod snapshot;
mod sound;
mod telemetry;
mod top;
mod traffic;
mod txn;
mod watch;
mod write_id;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

pub use activity::{Activity, BoundaryOrder, HotKey};
pub use checkup::{Checkup, Note, StoreCheckup};
pub(crate) use codec::without_version;
pub use codec::{CodecError, VERSION, decode, encode, encode_into, encoded_bytes};
pub use condition::{Condition, SlowCause, SlowStore};
pub use confirm::{ConfirmStep, Confirmation};
pub use cut::{ChangedKeys, CutId, CutPage, CutReply, CutRow, CutStep, PieceRevision, PieceTime, SharedCut};
pub use data::{Answer, DataReply, DataRequest, Exported, HeldView, Op, ScanDetail, TimedValue};
pub use disk::{DiskReply, DiskReport, DiskRequest, Fate, Fullness, LockPage, ReplicaHashes, Verification};
pub use edit::{Edit, number};
pub use forward::{Forward, Forwarded};
#[doc(hidden)]
pub use goodbye::Goodbye;
pub use health::{Health, Oversight, Problem, ProblemCode, Severity};
pub use key::{Found, Judged, Read, ReadDetail, RecentWrite, Ttl, Value, Versioned, When, Write, WriteDetail, Written};
pub use knowledge::{Inventory, Knowledge, Policy};
pub use nodes::{EtcdPort, MemberInfo, StoreInfo, StoreState};
pub use program::{Change, KEYS_MAX, KeyUse, LARGE_KEYS_MAX, Program, Ran, Slot, Step, StepResult, Test};
pub use prophet::{
    AdminRequest, Decision, JoinReply, JoinRequest, Leaderless, MembershipAsk, OperatorEnd, OperatorInfo,
    ProphetRefusal, ProphetReply, ProphetRequest, Recovery, ServedKeys, ShardHeartbeat, ShardOrder, ShardStep,
    StoreHeartbeat, StoreOrders,
};
pub use range::{Frozen, RangeAnswer, RangeOp};
pub use refusal::{BusyKey, Refusal, RefusalCause, StaleNumber};
pub use replay::{Remember, Replay};
pub use restore::{RestoreAnswer, RestoreLoss, RestorePlan, RestoreQuestion, RestoreReport};
pub use shared::Sharing;
pub use snapshot::{SnapshotAck, SnapshotChunk, SnapshotId, SnapshotRow, SnapshotState};
pub use telemetry::{EventKind, LoadSample, Record, Recorded, RunId, RunInfo, TelemetryCursor, TelemetryPage};
pub use top::{Busy, ShardLoad, SlowRequest, SlowTries, Top};
pub use traffic::Traffic;
pub use txn::{Effect, LockOwner, LongLock, Seen, Settlements, Take, TxnAnswer, TxnId, TxnOp};
pub use watch::{Changed, Happened, News, Poll, Polled, Span};
pub(crate) use write_id::Scope;
pub use write_id::{Sequence, WriteId};

use crate::types::{
    CallId, Epoch, FolderVersion, Incarnation, KeyRange, NodeToken, Peer, ReplicaId, ShardId, ShardRoute, StoreId,
};

/// A message and its sender. The network adds the sender's fields.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Envelope {
    /// The sender's data folder.
    pub from: NodeToken,
    /// The sender's store, once it has one.
    pub from_store: StoreId,
    /// The sender's incarnation.
    pub from_incarnation: Incarnation,
    /// The receiver's incarnation, as the sender knows it. A receiver in another one refuses the envelope, so that no
    /// request is proposed after a restart.
    pub to_incarnation: Incarnation,
    /// Numbers the envelopes of one incarnation of the sender, ascending. An envelope with a number that came before is
    /// a duplicate.
    pub seq: u64,
    /// The last durable batch of the sender's data folder. An old copy of that folder does not have it.
    pub durable: u64,
    /// The message.
    pub body: Body,
}

/// The kinds of messages.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Body {
    /// A raft message between two replicas.
    Raft(RaftMessage),
    /// A raft message between two members of Prophet's group. It has the sender's addresses, since the receiver may not
    /// know the new member yet.
    Member {
        /// The sender, as far as it knows itself.
        from: Option<Box<MemberInfo>>,
        /// The message.
        message: RaftMessage,
    },
    /// A member of Prophet's group that knows no leader sends its addresses.
    MemberCalls {
        /// That member.
        from: Box<MemberInfo>,
        /// Whether another member forwards this to the leader.
        is_passed_on: bool,
    },
    /// Notifies a former member of Prophet's group that it was removed.
    MemberRemoved(ReplicaId),
    /// Rows of a snapshot.
    Chunk(Box<SnapshotChunk>),
    /// The answer to a chunk.
    ChunkAck(SnapshotAck),
    /// Notifies a replica that it was removed.
    Removed(Removal),
    /// The sending store runs. It stands for the heartbeats of all quiet groups of that store.
    Alive {
        /// Shards of both stores whose replica at the sender is out of service: the message does not stand for these.
        without: Vec<ShardId>,
    },
    /// A request. The response has the same call.
    Request {
        /// The number of the call.
        call: CallId,
        /// The question.
        request: Request,
    },
    /// A response.
    Response {
        /// The number of the call.
        call: CallId,
        /// The answer.
        response: Response,
    },
    /// Questions and answers that confirm reads.
    Confirm(Vec<Confirmation>),
    /// Raft messages of several shards.
    Rafts(Vec<RaftMessage>),
    /// Asks a store for its addresses, over the connection that the store has dialled. To a node that joins or
    /// registers it says that the cluster has moved, so that the node must hear of an address before it calls there.
    /// Older builds ignore it on those channels.
    AskAddresses,
    /// The answer: the sending store, as Prophet described it last.
    Addresses(Box<StoreInfo>),
    /// The state of the sending store's disk: when it changes, and with each [`Self::Alive`] while it is full.
    Fullness(Fullness),
    /// As [`Self::MemberRemoved`], for a member that is to join again.
    MemberReplaced(ReplicaId),
    /// As [`Self::Alive`], with the sender's wall clock. Since [`crate::types::ClusterVersion::SAFE_DEFAULTS`].
    AliveAt {
        /// As in [`Self::Alive`].
        without: Vec<ShardId>,
        /// Milliseconds since 1970.
        unix_millis: u64,
    },
}

impl Body {
    /// Whether this is the request `call` of the sending node.
    pub fn is_request(&self, call: CallId) -> bool {
        matches!(self, Body::Request { call: own, .. } if *own == call)
    }
}

/// A raft message (raft-rs's own protobuf encoding inside) and its two ends.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct RaftMessage {
    /// The group.
    pub shard: ShardId,
    /// The sending replica.
    pub from: Peer,
    /// The replica that it is meant for.
    pub to: Peer,
    /// The sender's descriptor; [`Epoch::NONE`] while it has none.
    pub epoch: Epoch,
    /// The sender's keys, where the receiver may have no data yet: with a snapshot, and until it acknowledges
    /// something. A store creates no replica over keys that another one holds.
    pub range: Option<KeyRange>,
    /// With a leader's heartbeat: the group goes quiet, and this is its last index. A follower whose log ends there,
    /// all committed, may go quiet too. With a response: it does not wake the leader.
    pub quiet: Option<u64>,
    /// raft-rs's `eraftpb::Message`.
    pub message: Bytes,
}

impl std::fmt::Debug for RaftMessage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Raft({} {:?} -> {:?}, {} bytes)", self.shard, self.from, self.to, self.message.len())
    }
}

/// A message that the etcd layer has encoded.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct EtcdMessage(pub Bytes);

/// It may hold secrets.
impl std::fmt::Debug for EtcdMessage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

/// The removal of a replica from its shard. It counts only for this replica id, and only with an epoch newer than its
/// own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Removal {
    /// The shard.
    pub shard: ShardId,
    /// The removed replica.
    pub replica: ReplicaId,
    /// An epoch of the shard without that replica. A peer that sends it has the keys of that `version`.
    pub epoch: Epoch,
}

/// A request to another node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Request {
    /// To a store: read or write a key of a shard.
    Data(DataRequest),
    /// To a store: its routes.
    Routes,
    /// To Prophet's leader.
    Prophet(ProphetRequest),
    /// To any member of Prophet: a node wants to join.
    Join(JoinRequest),
    /// From a node that starts: the last version of its data folder that the receiver heard of.
    LastVersion,
    /// From a node whose folder continues that version: the receiver remembers the sender's version instead.
    NewVersion,
    /// To any node: its state at this moment.
    Checkup,
    /// To a store, before a recovery: all that its node holds and knows.
    Inventory,
    /// To a store or a member of Prophet: whether it answers.
    Ping,
    /// To a store: send this on, and the answer back.
    Forward(Box<Forward>),
    /// To Prophet's leader, from a store that forwards the request of another node.
    ProphetFor {
        /// That node.
        node: NodeToken,
        /// Its request.
        request: ProphetRequest,
    },
    /// To a store: the counts of its node's requests.
    Traffic,
    /// To a store: whether its node still coordinates this transaction.
    Works(TxnId),
    /// To a store: the locks that last too long in the shards that it leads.
    LongLocks,
    /// To a store: a step of a cut.
    Cut(CutId, CutStep),
    /// To a store: the changes of some keys.
    Poll(Box<Poll>),
    /// To a store: the key of a cursor of Redis's `SCAN` that its node has issued.
    ScanCursor(u64),
    /// To a store: whether it knows of the run of a node that a watch token names.
    KnowsIssuer(u64),
    /// To a store: a question about its disk.
    Disk(DiskRequest),
    /// To a store: the origin of its node's load.
    Top,
    /// To a store: a call of the etcd layer.
    Etcd(EtcdMessage),
    /// To a store: the samples and events that the sender lacks.
    Telemetry(TelemetryCursor),
    /// To any node: its part in a restore from snapshots.
    Restore(Box<RestoreQuestion>),
    /// To a store: whether its node goes by the [`Policy`] with this stamp, or by a later one. If not, it asks Prophet
    /// at once.
    KnowsPolicy(u64),
    /// To a store: the requests of its node's clients, by shard.
    ShardLoad,
    /// To a store: its node's wall clock. Since [`crate::types::ClusterVersion::SAFE_DEFAULTS`].
    WallClock,
    /// To a store: its node takes the next cut with these keys, which other scans share. Since
    /// [`crate::types::ClusterVersion::SAFE_DEFAULTS`], as is the next one.
    ShareCut(KeyRange),
    /// To the store that has answered [`Self::ShareCut`]: that reader has finished.
    ReleaseCut(CutId),
}

impl Request {
    /// Whether its caller cannot simply repeat it.
    pub fn is_write(&self) -> bool {
        match self {
            Request::Data(data) => !data.op.is_read(),
            Request::Prophet(request) | Request::ProphetFor { request, .. } => request.changes_cluster(),
            Request::Forward(forward) => match &forward.request {
                Forwarded::Data(data) => !data.op.is_read(),
                Forwarded::Prophet(request) => request.changes_cluster(),
                Forwarded::Etcd(_) => true,
                _ => false,
            },
            Request::Etcd(_) => true,
            _ => false,
        }
    }
}

impl From<Forwarded> for Request {
    fn from(request: Forwarded) -> Request {
        match request {
            Forwarded::Ping => Request::Ping,
            Forwarded::Data(request) => Request::Data(request),
            Forwarded::Prophet(request) => Request::Prophet(request),
            Forwarded::Poll(poll) => Request::Poll(poll),
            Forwarded::KnowsIssuer(issuer) => Request::KnowsIssuer(issuer),
            Forwarded::Etcd(call) => Request::Etcd(call),
        }
    }
}

/// A response.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Response {
    /// To [`Request::Data`].
    Data(DataReply),
    /// To [`Request::Routes`].
    Routes {
        /// Shards with their leaders, as far as the store knows them.
        routes: Vec<ShardRoute>,
        /// Stores with their addresses.
        stores: Vec<StoreInfo>,
    },
    /// To [`Request::Prophet`].
    Prophet(ProphetReply),
    /// To [`Request::Join`].
    Join(JoinReply),
    /// To [`Request::LastVersion`] and [`Request::NewVersion`]: the version that the receiver remembered.
    LastVersion(Option<FolderVersion>),
    /// To [`Request::LastVersion`]: an administrator gave up the sender's store, and its shards went on without it.
    GivenUp,
    /// To [`Request::Checkup`].
    Checkup(Box<Checkup>),
    /// To [`Request::Ping`].
    Pong,
    /// To [`Request::Forward`]: the request was not sent on, so it did not happen.
    NotForwarded,
    /// To [`Request::Forward`]: the request was sent on and got no answer, so it may have happened.
    Unanswered,
    /// To [`Request::Inventory`].
    Inventory(Box<Inventory>),
    /// To [`Request::Traffic`].
    Traffic(Box<Traffic>),
    /// To [`Request::Works`].
    Works(bool),
    /// To [`Request::LongLocks`].
    LongLocks(Vec<LongLock>),
    /// To [`Request::Cut`] and [`Request::ReleaseCut`].
    Cut(CutReply),
    /// To [`Request::Poll`]; or the reason why the store takes none now.
    Polled(Result<Vec<Polled>, String>),
    /// To [`Request::ScanCursor`]; `None` if the node does not know the cursor.
    ScanCursor(Option<Bytes>),
    /// To [`Request::KnowsIssuer`].
    KnowsIssuer(bool),
    /// To [`Request::Disk`].
    Disk(DiskReply),
    /// To [`Request::Top`], with the store that answers.
    Top(crate::types::StoreId, Box<Top>),
    /// To [`Request::Etcd`].
    Etcd(EtcdMessage),
    /// To [`Request::Telemetry`].
    Telemetry(Box<TelemetryPage>),
    /// To [`Request::Restore`].
    Restore(RestoreAnswer),
    /// To [`Request::KnowsPolicy`].
    KnowsPolicy(bool),
    /// To [`Request::Ping`]: the node runs, but its store has stood still for an election timeout, as on a hung disk.
    Stalled,
    /// To [`Request::ShardLoad`], with the store that answers.
    ShardLoad(crate::types::StoreId, Box<ShardLoad>),
    /// To [`Request::WallClock`]: the store that answers, and the milliseconds since 1970.
    WallClock(StoreId, u64),
    /// To [`Request::ShareCut`]; or the reason why there is no cut.
    SharedCut(Result<SharedCut, String>),
}
