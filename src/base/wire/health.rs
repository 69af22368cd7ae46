//! The health of a cluster in words for administrators, and Prophet's part in judging it.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{MemberInfo, StoreInfo};
use crate::{
    config::ClusterSettings,
    types::{ReplicaId, ShardId, ShardRoute},
};

/// The urgency of a [`Problem`], the most urgent first.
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

/// The kind of a [`Problem`]. Programs see its name, so a variant keeps its name and its meaning.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, strum::IntoStaticStr, strum::VariantNames)]
#[strum(serialize_all = "kebab-case")]
pub enum ProblemCode {
    /// Too few replicas of some shards are in service to read or write them.
    ShardsUnavailable,
    /// Some shards have no leader.
    ShardsLeaderless,
    /// Some shards have too few replicas, although no store with a replica is missing.
    FewReplicas,
    /// Some shards have too few replicas, since stores are missing or behind.
    ReplicasMissing,
    /// Prophet's leader is new, and waits for heartbeats.
    ProphetNew,
    /// Prophet has no leader that answers.
    NoProphet,
    /// A node does not answer.
    NodeSilent,
    /// A node runs with another data folder, and its old store still has replicas.
    NodeReplaced,
    /// A node ignores another one, whose data folder is an old copy, was given up, or is of another history.
    FolderIgnored,
    /// The node was started with `restored`, and waits for the other nodes or for an administrator.
    RestoreWaits,
    /// A member of Prophet does not answer.
    MemberSilent,
    /// A member of Prophet does not follow its leader.
    MemberApart,
    /// A member of Prophet has no vote yet.
    MemberJoining,
    /// One node cannot reach or hear another one.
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
    /// No replica has a sound copy of some values.
    ValuesLost,
    /// Values are damaged on one disk.
    ValuesDamaged,
    /// A file is damaged.
    FileDamaged,
    /// A node has set damaged files aside.
    FilesAside,
    /// Damage was found and repaired.
    DamageRepaired,
    /// A certificate ends soon, or has ended.
    Certificate,
    /// A new cluster takes no writes yet.
    NoWritesYet,
    /// A node shuts down.
    Stopping,
    /// A data folder does not survive a restart.
    VolatileData,
    /// Some peers belong to other clusters.
    OtherClusters,
    /// A setting or the configuration of a node is probably wrong.
    Configuration,
    /// A node refuses public addresses, since it has no certificates.
    ProtectedMode,
    /// The replicas are not spread over zones as the labels ask.
    Zones,
    /// Transactions have locked keys for too long.
    LongLocks,
    /// One key gets most requests of its shard.
    HotKey,
    /// An upgrade waits for nodes with an older build.
    UpgradeWaits,
    /// An upgrade is held open.
    UpgradeHeld,
    /// A store keeps rows of a former replica, and no shard serves their keys.
    RowsKept,
    /// Any other problem that Prophet has found by heartbeats. It sends only the texts.
    #[default]
    Other,
}

/// A problem of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct Problem {
    /// Its kind. It does not travel between nodes, since releases have no field for it.
    #[serde(skip)]
    pub code: ProblemCode,
    /// Its urgency.
    pub severity: Severity,
    /// The trouble.
    pub what: String,
    /// Milliseconds since it began, if that is known.
    pub since_ms: Option<u64>,
    /// The work that is being done on it.
    pub under_way: String,
    /// The task of an administrator; empty if there is none.
    pub remedy: String,
}

/// The health of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct Health {
    /// Stores in use that answer.
    pub stores: usize,
    /// Stores that do not answer, without removed ones.
    pub stores_silent: usize,
    /// Shards.
    pub shards: usize,
    /// Shards with too few replicas in service to be read or written.
    pub shards_unavailable: usize,
    /// Other shards without a leader.
    pub shards_leaderless: usize,
    /// Other shards with fewer replicas in service than wanted.
    pub shards_short: usize,
    /// Replicas that each shard should have; zero if that is not known.
    pub replicas: usize,
    /// The problems, the most urgent first.
    pub problems: Vec<Problem>,
}

impl Health {
    /// Whether there is no problem but notices.
    pub fn is_healthy(&self) -> bool {
        self.problems.iter().all(|problem| problem.severity == Severity::Notice)
    }
}

/// The part of a diagnosis that Prophet's leader knows.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Oversight {
    /// All shards.
    pub routes: Vec<ShardRoute>,
    /// All stores.
    pub stores: Vec<StoreInfo>,
    /// All Prophet members.
    pub members: Vec<MemberInfo>,
    /// The members that the leader misses, and for how long.
    pub silent_members: Vec<(ReplicaId, Duration)>,
    /// The settings of the cluster.
    pub settings: ClusterSettings,
    /// The number of repairs under way; `None` while the leader is new and waits for heartbeats.
    pub repairs: Option<u64>,
    /// The first shard that cannot be repaired, with the reason.
    pub blocked: Option<(ShardId, String)>,
}
