//! Input and output of a store.

use std::{collections::BTreeMap, fmt, time::Duration};

use bytes::Bytes;

use super::{ReadJob, ReadResult, Ticket};
use crate::{
    config::{ClusterSettings, Config},
    engine::View,
    raft::GroupConfig,
    types::{Fact, Instant, ReplicaId, ShardId, ShardRoute, StoreId},
    wire::{
        Activity, BoundaryOrder, Confirmation, CutId, CutReply, CutStep, DataReply, DataRequest, DiskReply, Fate,
        Frozen, Fullness, Leaderless, LockOwner, LongLock, MembershipAsk, Poll, Polled, RaftMessage, RangeAnswer,
        Removal, ServedKeys, ShardHeartbeat, ShardOrder, SnapshotAck, SnapshotChunk, StoreCheckup, StoreOrders,
    },
};

/// A damaged value, as the node knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Damaged {
    /// Its prospect.
    pub fate: Fate,
    /// See [`crate::shard::readable_version`].
    pub can_overwrite: bool,
}

/// An input.
#[derive(Debug)]
pub enum Input {
    /// A tick of raft's clock.
    Tick,
    /// A raft message.
    Raft(RaftMessage),
    /// Rows of a snapshot.
    Chunk(Box<SnapshotChunk>),
    /// The answer to a chunk.
    ChunkAck(SnapshotAck),
    /// A request.
    Request {
        /// The sender.
        ticket: Ticket,
        /// The time at which it arrived, on the node's clock.
        arrived: Instant,
        /// The request.
        request: DataRequest,
    },
    /// Prophet answered the store's heartbeat.
    StoreOrders(StoreOrders),
    /// Prophet answered the shards' heartbeats.
    ShardOrders(Vec<ShardOrder>),
    /// Prophet's ids for a split; `None` if it gives none now.
    SplitIds {
        /// The shard that is to be split.
        shard: ShardId,
        /// The new shard and its replicas.
        ids: Option<(ShardId, Vec<ReplicaId>)>,
    },
    /// A peer says that a replica was removed.
    Removed(Removal),
    /// Prophet says that a replica was removed. Unlike a peer it has no rows, so that proves no copy of them.
    NoMember(Removal),
    /// Prophet says that these keys of remnants are served.
    Served(Vec<ServedKeys>),
    /// Another store runs.
    Alive {
        /// The other store.
        store: StoreId,
        /// Shards whose replica there is out of service.
        without: Vec<ShardId>,
        /// The sender's wall clock in Unix milliseconds, if the cluster's version has it.
        wall_clock: Option<u64>,
    },
    /// The state of another store's disk.
    Fullness(StoreId, Fullness),
    /// Prophet needs a heartbeat of every shard that this store leads.
    ReportAll,
    /// Messages to that store are lost at the moment.
    Unreachable(StoreId),
    /// The process of that store has probably ended.
    Gone(StoreId),
    /// The disk's capacity and free space in bytes.
    Space {
        /// The size of the disk.
        capacity: u64,
        /// Free bytes.
        available: u64,
    },
    /// The node stops: transfer all leaderships.
    HandOver,
    /// The node still leads while it stops: try again where no transfer is under way, twice at most for a replica.
    KeepHandingOver,
    /// A node asks for the state of this store.
    Checkup(Ticket),
    /// Questions and answers that confirm reads.
    Confirm {
        /// The sender.
        store: StoreId,
        /// Those of all its shards.
        confirmations: Vec<Confirmation>,
    },
    /// Several raft messages.
    Rafts(Vec<RaftMessage>),
    /// The result of a [`Send::Read`].
    Read(Box<ReadResult>),
    /// A step of a cut.
    Cut(Ticket, CutId, Box<CutStep>),
    /// Time has passed since the pause for a cut was asked for. Ticks are too coarse for that.
    CutTime {
        /// The cut.
        cut: CutId,
        /// Whether the whole pause is over, and not only its first half.
        is_over: bool,
    },
    /// A question for changes of keys.
    Poll(Ticket, Box<Poll>),
    /// Prophet answered [`Send::Activity`].
    Boundaries(Vec<BoundaryOrder>),
    /// The result of [`Send::Absorb`].
    Absorbed {
        /// The frozen shard.
        shard: ShardId,
        /// The answer of its left neighbour, if there is one.
        answer: Option<Box<RangeAnswer>>,
    },
    /// All damaged values that are known and not repaired, by key.
    Damage(BTreeMap<Bytes, Damaged>),
    /// A scrub has found that the rows of this shard do not add up to its sums.
    Miscounted(ShardId),
    /// A node asks for the store's part of a report on the disk, or with `true` for the hashes of its replicas.
    Examine(Ticket, bool),
    /// The request of a [`Send::Scan`] whose view gives no plain page.
    Rescan(Ticket, Box<DataRequest>),
}

impl Input {
    /// A request has waited until `clock`.
    pub fn deduct_wait(&mut self, clock: Instant) {
        if let Input::Request { arrived, request, .. } = self {
            let waited = clock.since(*arrived);
            request.timeout = request.timeout.saturating_sub(waited);
            crate::shard::count_wait(&mut request.op, waited);
        }
    }

    /// The bytes of the inputs that can be long.
    pub fn bytes(&self) -> usize {
        match self {
            Input::Raft(message) => message.message.len(),
            Input::Rafts(messages) => messages.iter().map(|message| size_of_val(message) + message.message.len()).sum(),
            Input::Chunk(chunk) => chunk.bytes() as usize,
            Input::Request { request, .. } => request.op.bytes(),
            Input::Poll(_, poll) => {
                poll.spans.iter().map(|span| size_of_val(span) + span.range.start.len() + span.range.end.len()).sum()
            }
            Input::Confirm { confirmations, .. } => size_of_val(&confirmations[..]),
            _ => 0,
        }
    }
}

/// An output.
#[derive(Debug, PartialEq)]
pub enum Send {
    /// A raft message to another store.
    Raft {
        /// The receiver.
        to: StoreId,
        /// Whether it goes over the bulk channel.
        bulk: bool,
        /// The message.
        message: RaftMessage,
    },
    /// Rows of a snapshot.
    Chunk {
        /// The receiver.
        to: StoreId,
        /// The rows.
        chunk: Box<SnapshotChunk>,
    },
    /// The answer to a chunk.
    ChunkAck {
        /// The receiver.
        to: StoreId,
        /// The answer.
        ack: SnapshotAck,
    },
    /// The answer to a request.
    Reply {
        /// The sender of the request.
        ticket: Ticket,
        /// The answer.
        reply: DataReply,
    },
    /// The store's heartbeat.
    StoreHeartbeat(StoreStats),
    /// Heartbeats of the shards that this store leads.
    ShardHeartbeats(Vec<ShardHeartbeat>),
    /// Notifies a replica that it was removed.
    Removed {
        /// The store of the removed replica.
        to: StoreId,
        /// The message to it.
        removal: Removal,
    },
    /// Notifies another store that this one runs.
    Alive {
        /// The receiver.
        to: StoreId,
        /// Shards of both stores whose replica here is out of service.
        without: Vec<ShardId>,
        /// The sender's wall clock in Unix milliseconds, if the cluster's version has it.
        wall_clock: Option<u64>,
    },
    /// Tells another store the state of this one's disk.
    Fullness {
        /// The receiver.
        to: StoreId,
        /// That state.
        fullness: Fullness,
    },
    /// Asks Prophet whether these replicas are still members.
    AskMembership(Vec<MembershipAsk>),
    /// Asks Prophet for the ids of a split.
    AskSplitIds {
        /// The shard that is to be split.
        shard: ShardId,
        /// Replicas that the new shard will have.
        replicas: u32,
    },
    /// The status of some replicas changed.
    Status(StatusChange),
    /// The answer to [`Input::Checkup`].
    Checkup {
        /// The sender of the question.
        ticket: Ticket,
        /// The answer.
        checkup: Box<StoreCheckup>,
    },
    /// Questions and answers that confirm reads.
    Confirm {
        /// The receiver.
        to: StoreId,
        /// Those of all shards.
        confirmations: Vec<Confirmation>,
    },
    /// Asks the node to run this on a reader thread, and to answer with [`Input::Read`].
    Read(Box<ReadJob>),
    /// Asks the node to end a transaction, unless its coordinator works on it.
    Overdue(Box<Overdue>),
    /// The answer to [`Input::Cut`].
    Cut {
        /// The sender of the step.
        ticket: Ticket,
        /// The answer.
        reply: CutReply,
    },
    /// The answer to [`Input::Poll`].
    Polled {
        /// The sender of the poll.
        ticket: Ticket,
        /// The news, or the reason why the store takes no poll now.
        polled: Result<Vec<Polled>, String>,
    },
    /// Reports the use of this store's shards to Prophet.
    Activity(Box<Activity>),
    /// Asks the node to send a frozen shard to its left neighbour, and to answer with [`Input::Absorbed`].
    Absorb {
        /// The frozen shard.
        shard: ShardId,
        /// Its first key.
        start: Bytes,
        /// Its machine and its rows.
        right: Box<Frozen>,
        /// Whether the neighbour has it already, and is only asked for its confirmation.
        only_asks: bool,
    },
    /// The answer to [`Input::Examine`].
    Examined {
        /// The sender of the question.
        ticket: Ticket,
        /// The answer.
        reply: DiskReply,
    },
    /// Asks the driver to read a scan, and to answer its sender.
    Scan(Box<DetachedScan>),
}

/// The answer to a request for a page of a cut or an export.
pub struct Served {
    pub reply: Send,
    /// Bytes of the rows in it.
    pub bytes: u64,
    /// A shard in which the read met a damaged row, and the reason.
    pub damage: Option<(ShardId, String)>,
}

/// A confirmed scan with its view.
pub struct DetachedScan {
    /// The sender.
    pub ticket: Ticket,
    /// The request, with the time that is left of its timeout.
    pub request: DataRequest,
    pub(super) view: View,
    /// The page must have no value that expires before this time of the shard.
    pub(super) overdue: u64,
    /// The time of the shard from which the TTLs of the page count.
    pub(super) time: u64,
}

impl fmt::Debug for DetachedScan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DetachedScan").field("ticket", &self.ticket).field("request", &self.request).finish()
    }
}

impl PartialEq for DetachedScan {
    fn eq(&self, other: &DetachedScan) -> bool {
        (self.ticket, &self.request) == (other.ticket, &other.request)
    }
}

/// Keys of a shard that a transaction has kept locked for some time.
#[derive(Debug, PartialEq)]
pub struct Overdue {
    /// The shard, and that time.
    pub lock: LongLock,
    /// The transaction.
    pub owner: LockOwner,
    /// The keys, ascending.
    pub keys: Vec<Bytes>,
}

/// The part of a heartbeat that the store itself knows. The driver adds addresses and labels.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct StoreStats {
    /// The number of replicas.
    pub shard_count: u64,
    /// The number of leaders.
    pub leader_count: u64,
    /// Bytes of the keys and values in all replicas.
    pub stored_bytes: u64,
    /// Replicas out of service. The replica id is zero where the row cannot be read.
    pub quarantined: Vec<(ShardId, ReplicaId)>,
    /// Replicas with data that know no leader.
    pub leaderless: Vec<Leaderless>,
    /// The rows that are kept of former replicas.
    pub remnants: Vec<Leaderless>,
    /// Shards that Prophet sought data of, and that have none here.
    pub without: Vec<ShardId>,
    /// Bytes of the disk.
    pub capacity: u64,
    /// Bytes that are free.
    pub available: u64,
    /// The time until the next heartbeat.
    pub heartbeat: Duration,
}

/// The output of a turn.
#[derive(Debug, Default)]
pub struct StoreReady {
    /// Messages that may leave before the batch is committed.
    pub send_before_commit: Vec<Send>,
    /// Messages that must not leave before the batch is committed.
    pub send_after_commit: Vec<Send>,
    /// Facts for the simulator.
    pub facts: Vec<Fact>,
}

impl StoreReady {
    /// Answers a request without waiting for the batch.
    pub(super) fn reply(&mut self, ticket: Ticket, reply: DataReply) {
        self.send_before_commit.push(Send::Reply { ticket, reply });
    }

    /// Whether there is nothing to hand to the driver.
    pub(super) fn is_empty(&self) -> bool {
        self.send_before_commit.is_empty() && self.send_after_commit.is_empty() && self.facts.is_empty()
    }
}

/// The settings of a store.
#[derive(Clone, Debug)]
pub struct StoreConfig {
    /// The settings of each group.
    pub group: GroupConfig,
    /// Interval between heartbeats of the store. Down-times may demand a shorter one.
    pub store_heartbeat: Duration,
    /// Interval between heartbeats of the shards. Down-times may demand a shorter one.
    pub shard_heartbeat: Duration,
    /// The settings of the cluster, until Prophet sends newer ones.
    pub settings: ClusterSettings,
    /// Bytes of a key at the most.
    pub key_bytes_max: usize,
    /// Bytes of a value at the most.
    pub value_bytes_max: usize,
    /// Requests that may wait at once.
    pub requests_max: usize,
    /// Bytes of requests that may wait at once. Writes stand in the raft logs meanwhile, and so in memory.
    pub requests_bytes_max: usize,
    /// Bytes that reads may find in one turn. They stay in memory until the network takes them.
    pub answers_bytes_max: u64,
    /// Free bytes of the disk below which clients' writes are refused. Below half of it, entries of leaders are
    /// dropped.
    pub disk_reserve: u64,
    /// Replicas with a lower id are from before a [restore](crate::restore). They only keep their data for a recovery.
    pub first_replica: ReplicaId,
    /// Bytes of rows in one chunk of a snapshot, about.
    pub snapshot_chunk_bytes: u64,
    /// Snapshots that are sent at once, and twice the number of exports.
    pub snapshots_max: usize,
    /// Chunks of snapshots on their way from this store.
    pub snapshot_chunks_max: u32,
    /// Interval at which replicas ask Prophet whether they are still members.
    pub membership_check: Duration,
    /// Bytes of the changes that are kept for watches.
    pub history_bytes_max: usize,
    /// The same for a continuous backup.
    pub backup_history_bytes_max: usize,
}

impl StoreConfig {
    /// From the configuration file and the settings of the cluster.
    pub fn new(config: &Config, settings: ClusterSettings) -> StoreConfig {
        StoreConfig {
            group: GroupConfig::new(config),
            store_heartbeat: config.replication.store_heartbeat_duration,
            shard_heartbeat: config.replication.shard_heartbeat_duration,
            settings,
            key_bytes_max: config.limits.key_bytes_max,
            value_bytes_max: config.limits.value_bytes_max,
            requests_max: config.limits.requests_in_flight_max * 8,
            requests_bytes_max: config.limits.requests_bytes_max(),
            answers_bytes_max: config.limits.turn_answers_bytes_max(),
            disk_reserve: config.limits.disk_reserve,
            first_replica: ReplicaId::NONE,
            snapshot_chunk_bytes: config.snapshot.snap_chunk_size.min(config.limits.chunk_bytes_max()),
            snapshots_max: config.limits.snapshots_max(),
            snapshot_chunks_max: config.snapshot.max_concurrency_snap_chunks as u32,
            membership_check: config.replication.shard_state_check_duration,
            history_bytes_max: config.limits.history_bytes_max(),
            backup_history_bytes_max: config.limits.backup_history_bytes_max(),
        }
    }
}

/// Changes of [`StoreStatus`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StatusChange {
    /// Routes that are new or have changed.
    pub changed: Vec<ShardRoute>,
    /// Shards without a replica here now.
    pub gone: Vec<ShardId>,
    /// All replicas out of service with the reason, if one was added or removed.
    pub quarantined: Option<BTreeMap<ShardId, String>>,
}

/// The status of a store's replicas, for the router and for administrators.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoreStatus {
    /// The store.
    pub store: StoreId,
    /// The routes that its replicas know.
    pub routes: Vec<ShardRoute>,
    /// Replicas out of service, and the reason.
    pub quarantined: BTreeMap<ShardId, String>,
}
