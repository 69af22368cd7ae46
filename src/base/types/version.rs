//! The version of a cluster.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Numbers the additions to messages, commands and rows. A build knows all versions up to its own. The version of a
/// cluster is one that all its nodes know, and they send nothing that a later one has added. It grows by itself after
/// all nodes got a newer build.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ClusterVersion(pub u16);

impl ClusterVersion {
    /// The first version.
    pub const FIRST: ClusterVersion = ClusterVersion(1);

    /// Writes with a condition, and reads with a version.
    pub const CONDITIONS: ClusterVersion = ClusterVersion(2);

    /// Keys with a TTL, and changes that depend on the old value.
    pub const TTLS: ClusterVersion = ClusterVersion(3);

    /// A follower answers reads, after it has asked the leader for a read index: raft's `MsgReadIndex`.
    pub const FOLLOWER_READS: ClusterVersion = ClusterVersion(4);

    /// Users: `wire::ProphetRequest::Users`, `PutUser` and `RemoveUser`.
    pub const USERS: ClusterVersion = ClusterVersion(5);

    /// Writes with an id, of which copies change nothing.
    pub const WRITE_IDS: ClusterVersion = ClusterVersion(6);

    /// Nodes report their troubles and their replicas to Prophet, and pass messages on for each other.
    pub const REPORTS: ClusterVersion = ClusterVersion(7);

    /// Stores confirm reads by `wire::Confirmation`, send several raft messages in one envelope, and raise their
    /// data to format 12.
    pub const DIRECT_READS: ClusterVersion = ClusterVersion(8);

    /// Transactions, cuts, and TTLs whose end a client has named.
    pub const TRANSACTIONS: ClusterVersion = ClusterVersion(9);

    /// Watches, deletions of ranges, merges, splits by load, and the settings for these.
    pub const RANGES: ClusterVersion = ClusterVersion(10);

    /// Transactions share their last writes: `wire::TxnOp::SettleMany`.
    pub const SHARED_ENDS: ClusterVersion = ClusterVersion(11);

    /// Client sessions, `wire::TxnOp::Inquire`, cursors and watch tokens that name their node,
    /// `wire::Body::AskAddresses`, and data format 13.
    pub const SESSIONS: ClusterVersion = ClusterVersion(12);

    /// Repairs of damage: `wire::DiskRequest`, followers that ask for a snapshot, and the rows and files that remember
    /// damage and scrubs. Also the conditions of nodes, the settings for leaders, `wire::Fullness` and `wire::Top`.
    pub const REPAIRS: ClusterVersion = ClusterVersion(13);

    /// Shards keep the results of transactions for their retries: `wire::Replay`.
    pub const REPLAYS: ClusterVersion = ClusterVersion(14);

    /// Requests for whole data sets: scans without values, and splits ahead of a load.
    pub const BULK: ClusterVersion = ClusterVersion(14);

    /// The reserved range of the etcd layer, and `wire::Request::Etcd`.
    pub const ETCD: ClusterVersion = ClusterVersion(14);

    /// Nodes copy each other's samples and events: `wire::Request::Telemetry`.
    pub const TELEMETRY: ClusterVersion = ClusterVersion(14);

    /// The timeline's kinds of events for outages, splits and merges.
    pub const OUTAGES: ClusterVersion = ClusterVersion(15);

    /// An `Idempotency-Key` belongs to its user: `wire::WriteId::of_user`.
    pub const USER_WRITE_IDS: ClusterVersion = ClusterVersion(15);

    /// Every node challenges a restarted one, and answers such a challenge. A folder records where it has run.
    pub const ADMISSION: ClusterVersion = ClusterVersion(15);

    /// Each node names the URL of its port for etcd's clients in its heartbeat, so that the others know it while it is away.
    pub const ETCD_MEMBERS: ClusterVersion = ClusterVersion(15);

    /// A sequencer of the etcd layer resigns for its successor, and each node names its retention in its heartbeat.
    pub const ETCD_MOVES: ClusterVersion = ClusterVersion(15);
    /// The figures of etcd's keyspaces: scans for sizes, and the question for a node's watchers.
    pub const ETCD_FIGURES: ClusterVersion = ClusterVersion(15);
    /// A node forwards several writes of an etcd keyspace in one call.
    pub const ETCD_BATCHES: ClusterVersion = ClusterVersion(15);
    /// A user may name the keyspace of another one: [`super::User::keyspace`].
    pub const SHARED_KEYSPACES: ClusterVersion = ClusterVersion(15);

    /// A cluster comes back from snapshots of its volumes: `wire::Request::Restore`. A node proves its folder also to a
    /// store that is gone, and a member of Prophet that was replaced joins again.
    pub const RESTORES: ClusterVersion = ClusterVersion(16);

    /// Stores raise their data to format 14, which has an index of the rows with locks and TTLs.
    pub const INDEX: ClusterVersion = ClusterVersion(16);

    /// An applier of the etcd layer writes several shards at once, each under a fence row of its own.
    pub const ETCD_LANES: ClusterVersion = ClusterVersion(16);
    /// The row of a lease may have the time that it has left, and the head the clock for that.
    pub const ETCD_CHECKPOINTS: ClusterVersion = ClusterVersion(16);
    /// A candidate for a lock writes its key again before it leads, if a later call with its lease has written that.
    pub const ETCD_CLAIMS: ClusterVersion = ClusterVersion(16);

    /// Rotations of tokens, grants and revocations, the right to back up, and `wire::Request::KnowsPolicy`.
    pub const USER_EDITS: ClusterVersion = ClusterVersion(16);
    /// Prophet keeps the time of the last backup: `wire::ProphetRequest::NoteBackup` and `LastBackup`.
    pub const LAST_BACKUP: ClusterVersion = ClusterVersion(16);

    /// Any shard of a transaction may evaluate and commit it, not only the first: `wire::TxnOp::Commit`.
    pub const HOT_KEYS: ClusterVersion = ClusterVersion(16);
    /// A busy key keeps its `Idempotency-Key`s in rows beside its own: `wire::WriteId::spilling`.
    pub const ID_BUCKETS: ClusterVersion = ClusterVersion(16);

    /// Scans in descending order, also in a cut: `wire::CutStep::ReversePage`.
    pub const REVERSE_SCANS: ClusterVersion = ClusterVersion(16);

    /// A store keeps the rows of a former replica until their keys are served elsewhere:
    /// `wire::ProphetRequest::StoreHeartbeatWithRemnants` and `wire::DiskRequest::Remnants`.
    pub const REMNANTS: ClusterVersion = ClusterVersion(17);

    /// Rows and messages may have [tagged fields](crate::tagged), and each cause that a node acts on travels as a variant
    /// or a field, not only in a sentence.
    pub const CAUSES: ClusterVersion = ClusterVersion(17);

    /// A node says that its store stands still: `wire::Response::Stalled`.
    pub const STALLS: ClusterVersion = ClusterVersion(17);

    /// Stores raise their data to format 15, in which a new TTL leaves a long value where it is.
    pub const LASTING_HEADS: ClusterVersion = ClusterVersion(17);
    /// A follower answers `wire::TxnOp::Look`.
    pub const FOLLOWER_LOOKS: ClusterVersion = ClusterVersion(17);
    /// Pipelined writes of one key share a command: `wire::TxnOp::RunSteps`.
    pub const STEPS: ClusterVersion = ClusterVersion(17);
    /// A node tells the requests that it has taken for each shard: `wire::Request::ShardLoad`.
    pub const SHARD_LOAD: ClusterVersion = ClusterVersion(17);
    /// Continuous backups: `wire::CutStep::Revisions` and the steps behind it, and `wire::ProphetRequest::NotePoint`.
    pub const POINTS: ClusterVersion = ClusterVersion(17);

    /// All rows and messages that release 0.2.0 adds.
    pub const SAFE_DEFAULTS: ClusterVersion = ClusterVersion(18);

    /// The newest version that this build knows.
    pub const BUILD: ClusterVersion = ClusterVersion::SAFE_DEFAULTS;
}

impl Default for ClusterVersion {
    fn default() -> Self {
        ClusterVersion::FIRST
    }
}

impl fmt::Display for ClusterVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cluster version {}", self.0)
    }
}
