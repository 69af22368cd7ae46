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

    /// A follower answers reads, after it has asked the leader for a read index: raft's `MsgReadIndex`.
    pub const FOLLOWER_READS: ClusterVersion = ClusterVersion(4);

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

    /// Shards keep the results of transactions for their retries: `wire::Replay`.
    pub const REPLAYS: ClusterVersion = ClusterVersion(14);

    /// Requests for whole data sets: scans without values, and splits ahead of a load.
    pub const BULK: ClusterVersion = ClusterVersion(14);

    /// The reserved range of the etcd layer, and `wire::Request::Etcd`.
    pub const ETCD: ClusterVersion = ClusterVersion(14);

    /// An `Idempotency-Key` belongs to its user: `wire::WriteId::of_user`.
    pub const USER_WRITE_IDS: ClusterVersion = ClusterVersion(15);

    /// A sequencer of the etcd layer resigns for its successor, and each node names its retention in its heartbeat.
    pub const ETCD_MOVES: ClusterVersion = ClusterVersion(15);
    /// The figures of etcd's keyspaces: scans for sizes, and the question for a node's watchers.
    pub const ETCD_FIGURES: ClusterVersion = ClusterVersion(15);
    /// A node forwards several writes of an etcd keyspace in one call.
    pub const ETCD_BATCHES: ClusterVersion = ClusterVersion(15);

    /// A cluster comes back from snapshots of its volumes: `wire::Request::Restore`. A node proves its folder also to a
    /// store that is gone, and a member of Prophet that was replaced joins again.
    pub const RESTORES: ClusterVersion = ClusterVersion(16);

    /// An applier of the etcd layer writes several shards at once, each under a fence row of its own.
    pub const ETCD_LANES: ClusterVersion = ClusterVersion(16);
    /// The row of a lease may have the time that it has left, and the head the clock for that.
    pub const ETCD_CHECKPOINTS: ClusterVersion = ClusterVersion(16);
    /// A candidate for a lock writes its key again before it leads, if a later call with its lease has written that.
    pub const ETCD_CLAIMS: ClusterVersion = ClusterVersion(16);

    /// Prophet keeps the time of the last backup: `wire::ProphetRequest::NoteBackup` and `LastBackup`.
    pub const LAST_BACKUP: ClusterVersion = ClusterVersion(16);

    /// Any shard of a transaction may evaluate and commit it, not only the first: `wire::TxnOp::Commit`.
    pub const HOT_KEYS: ClusterVersion = ClusterVersion(16);
    /// A busy key keeps its `Idempotency-Key`s in rows beside its own: `wire::WriteId::spilling`.
    pub const ID_BUCKETS: ClusterVersion = ClusterVersion(16);

    /// Scans in descending order, also in a cut: `wire::CutStep::ReversePage`.
    pub const REVERSE_SCANS: ClusterVersion = ClusterVersion(16);

    /// Rows and messages may have [tagged fields](crate::tagged), and each cause that a node acts on travels as a variant
    /// or a field, not only in a sentence.
    pub const CAUSES: ClusterVersion = ClusterVersion(17);

    /// A follower answers `wire::TxnOp::Look`.
    pub const FOLLOWER_LOOKS: ClusterVersion = ClusterVersion(17);
    /// Pipelined writes of one key share a command: `wire::TxnOp::RunSteps`.
    pub const STEPS: ClusterVersion = ClusterVersion(17);
    /// Continuous backups: `wire::CutStep::Revisions` and the steps behind it, and `wire::ProphetRequest::NotePoint`.
    pub const POINTS: ClusterVersion = ClusterVersion(17);

    /// The version of the previous release, 0.1.7. A cluster upgrades node by node only from this version, and an older
    /// one is migrated after a full stop. So every node of a running cluster knows it, and code asks only for later ones.
    pub const OLDEST: ClusterVersion = ClusterVersion(17);

    /// All rows and messages that release 0.2.0 adds.
    pub const SAFE_DEFAULTS: ClusterVersion = ClusterVersion(18);

    /// The newest version that this build knows.
    pub const BUILD: ClusterVersion = ClusterVersion::SAFE_DEFAULTS;
}

/// The remedy for a cluster below [`ClusterVersion::OLDEST`].
pub const FULL_STOP: &str = "stop all nodes, copy their data directories for a way back, and start all of them with this \
    build; see docs/upgrades.md";

/// A running cluster whose version is below [`ClusterVersion::OLDEST`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the cluster's version is below {}, that of release 0.1.7: {FULL_STOP}", ClusterVersion::OLDEST.0)]
pub struct OldCluster;

impl ClusterVersion {
    /// Fails unless this build can work with a running cluster of this version.
    pub fn demand_supported(self) -> Result<(), OldCluster> {
        if self < ClusterVersion::OLDEST { Err(OldCluster) } else { Ok(()) }
    }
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
