//! Cluster health as reported to administrators, and the input that Prophet contributes to the diagnosis.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{MemberInfo, StoreInfo};
use crate::{
    config::ClusterSettings,
    types::{ReplicaId, ShardId, ShardRoute},
};

/// The urgency of a [`Problem`], ordered from most to least urgent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Severity {
    /// Some requests fail.
    Outage,
    /// Requests are served, but one more failure may stop some of them.
    Risk,
    /// Nothing is wrong, but an administrator may want to know it.
    Notice,
}

/// The kind of a [`Problem`]. Client programs see the variant names, so neither a name nor its meaning may change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, strum::IntoStaticStr, strum::VariantNames)]
#[strum(serialize_all = "kebab-case")]
pub enum ProblemCode {
    /// Some shards have too few replicas in service to be read or written.
    ShardsUnavailable,
    /// Some shards have no leader.
    ShardsLeaderless,
    /// Some shards are under-replicated, although all stores that hold their replicas are present.
    FewReplicas,
    /// Some shards are under-replicated because stores are missing or lagging.
    ReplicasMissing,
    /// Prophet has a new leader, which is still waiting for heartbeats.
    ProphetNew,
    /// Prophet has no leader that responds.
    NoProphet,
    /// A node does not respond.
    NodeSilent,
    /// A node is running with a new data directory, while replicas are still assigned to its old store.
    NodeReplaced,
    /// A node ignores a peer whose data directory is a stale copy, was declared lost, or has a diverging history.
    FolderIgnored,
    /// The node was started with the `restored` setting to restore from volume snapshots, and is waiting for the other
    /// nodes or for an administrator.
    RestoreWaits,
    /// A member of Prophet does not respond.
    MemberSilent,
    /// A member of Prophet is not following Prophet's leader.
    MemberApart,
    /// A member of Prophet is still a learner.
    MemberJoining,
    /// A node cannot reach another node, or receives no messages from it.
    LinkBroken,
    /// The cluster depends on a single node.
    SinglePoint,
    /// A disk is full.
    DiskFull,
    /// Replicas are quarantined.
    Quarantined,
    /// A store is being drained.
    Draining,
    /// A store is slow.
    SlowStore,
    /// No replica has an intact copy of some values.
    ValuesLost,
    /// Some values are corrupt on one disk.
    ValuesDamaged,
    /// A file is corrupt.
    FileDamaged,
    /// A node has quarantined corrupt files.
    FilesAside,
    /// Corruption was found and repaired.
    DamageRepaired,
    /// A TLS certificate expires soon or has expired.
    Certificate,
    /// A new cluster does not accept writes yet.
    NoWritesYet,
    /// A node is shutting down.
    Stopping,
    /// A data directory will not survive a restart.
    VolatileData,
    /// Some of the hosts in a node's `peers` setting belong to other clusters.
    OtherClusters,
    /// A setting or the configuration of a node is probably wrong.
    Configuration,
    /// A node rejects connections from public IP addresses, because it has no TLS certificates.
    ProtectedMode,
    /// The replicas are not spread across zones as the labels require.
    Zones,
    /// Transactions have held locks for too long.
    LongLocks,
    /// One key receives most of its shard's requests.
    HotKey,
    /// An upgrade is waiting for nodes that run an older build.
    UpgradeWaits,
    /// An upgrade is on hold, so the cluster version is not raised yet.
    UpgradeHeld,
    /// A store has an orphaned range: it keeps the rows of a former replica, and no shard serves their keys.
    RowsKept,
    /// A new cluster serves no client until it is restored from a backup, or opened.
    Closed,
    /// Any other problem that Prophet has detected from heartbeats. Prophet sends only the messages, without a code.
    #[default]
    Other,
}

/// A problem found by the cluster health check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct Problem {
    /// The kind of problem. Not sent between nodes, because released builds have no field for it.
    #[serde(skip)]
    pub code: ProblemCode,
    /// The urgency of the problem.
    pub severity: Severity,
    /// A description of what is wrong.
    pub what: String,
    /// Milliseconds since the problem began, if known.
    pub since_ms: Option<u64>,
    /// A description of what the cluster is already doing about the problem.
    pub under_way: String,
    /// What an administrator should do, or empty if no action is needed.
    pub remedy: String,
}

/// A summary of the cluster's health.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct Health {
    /// The number of stores that are in use and respond.
    pub stores: usize,
    /// The number of stores that do not respond, excluding removed stores.
    pub stores_silent: usize,
    /// The total number of shards.
    pub shards: usize,
    /// The number of shards with too few replicas in service to be read or written.
    pub shards_unavailable: usize,
    /// The number of shards without a leader, excluding unavailable shards.
    pub shards_leaderless: usize,
    /// The number of under-replicated shards, excluding unavailable and leaderless shards.
    pub shards_short: usize,
    /// The configured number of replicas per shard, or zero if unknown.
    pub replicas: usize,
    /// The problems found, most urgent first.
    pub problems: Vec<Problem>,
}

impl Health {
    /// Returns whether the cluster has no problem more severe than a notice.
    pub fn is_healthy(&self) -> bool {
        self.problems.iter().all(|problem| problem.severity == Severity::Notice)
    }
}

/// The state of the cluster as seen by Prophet's leader, which is one input to the health diagnosis.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ProphetHealthView {
    /// The routes of all shards.
    pub routes: Vec<ShardRoute>,
    /// All stores in the cluster.
    pub stores: Vec<StoreInfo>,
    /// All Prophet members.
    pub members: Vec<MemberInfo>,
    /// The Prophet members that the leader has lost contact with, each with the time since the last contact.
    pub silent_members: Vec<(ReplicaId, Duration)>,
    /// The settings of the cluster.
    pub settings: ClusterSettings,
    /// The number of repairs in progress, or `None` while a new leader is still waiting for heartbeats.
    pub repairs_in_progress: Option<u64>,
    /// The first shard that cannot be repaired, with the reason.
    pub first_unrepairable_shard: Option<(ShardId, String)>,
}
