//! Messages between stores and Prophet, and between members of Prophet's group.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{
    ClusterPolicy, Health, HotKey, KnownClusterMetadata, MemberInfo, ProphetHealthView, ReplicaRemovalNotice,
    SplitOrMergeCommand, StoreActivityReport, StoreInfo,
};
use crate::{
    config::ClusterSettings,
    types::{
        ClusterId, ClusterVersion, KeyRange, Peer, ReplicaId, Shard, ShardId, ShardRoute, StoreId, User, UserEdit,
    },
};

/// A store's heartbeat.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct StoreHeartbeat {
    /// The store's description of itself. Prophet ignores the field `heartbeat_age_ms`.
    pub info: StoreInfo,
    /// The store's quarantined replicas, in ascending order. The replica id is zero if the replica's row is unreadable.
    pub quarantined: Vec<(ShardId, ReplicaId)>,
    /// The store's replicas that have data but know no leader, sorted by shard and limited to
    /// [`LeaderlessReplica::PER_HEARTBEAT_MAX`].
    pub leaderless_replicas: Vec<LeaderlessReplica>,
    /// The shards for which this store has no data, out of those that Prophet has listed as having lost their quorum in
    /// [`StoreHeartbeatResponse::lost_quorum_shards`].
    pub missing_shards: Vec<ShardId>,
}

/// A replica that has data but knows no leader. If the other replicas are permanently lost, the shard can be recovered
/// from this one.
///
/// An *orphaned range*, the rows that a store has kept from a former replica, is reported in the same form. Its
/// descriptor then covers only the kept keys, and its log ends at the last applied entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaderlessReplica {
    /// The id of the replica.
    pub replica: ReplicaId,
    /// The replica's shard descriptor. Entries that the replica has not applied yet may still change it.
    pub shard: Shard,
    /// The term and index of the last entry in the replica's log.
    pub last_log_term_and_index: (u64, u64),
}

impl LeaderlessReplica {
    /// Maximum number of leaderless replicas in one heartbeat.
    pub const PER_HEARTBEAT_MAX: usize = 1024;
}

/// A part of an orphaned range (rows that a store has kept from a former replica) that a live shard now serves. That
/// shard's leader has reported to Prophet that it owns these keys, and did so after Prophet learned of the orphaned
/// range. The orphaned rows are therefore not the only copy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OrphanedKeysServedElsewhere {
    /// The former replica whose rows the store has kept.
    pub replica: ReplicaId,
    /// The part of the former replica's key range that a live shard now serves.
    pub range: KeyRange,
}

/// Prophet's instruction to recover shards that have permanently lost their quorum, using the data of one surviving
/// replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardRecoveryCommand {
    /// The shard of the surviving replica.
    pub shard: ShardId,
    /// The id of the surviving replica whose data the recovery uses. Zero if no replica has survived, in which case the
    /// recovered shards start empty.
    pub replica: ReplicaId,
    /// The recovered shards. Each has a single new replica, on the store of the surviving one.
    pub new_shards: Vec<Shard>,
}

/// A shard's heartbeat, sent by its leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardHeartbeat {
    /// The shard's descriptor, leader and term.
    pub route: ShardRoute,
    /// The replicas whose log is close to the leader's. A learner in this list may be promoted.
    pub caught_up_replicas: Vec<ReplicaId>,
    /// The replicas that have been unresponsive for a while, each with the time since its last message.
    pub down_replicas: Vec<(ReplicaId, Duration)>,
    /// The size of the shard's keys and values, in bytes.
    pub size_bytes: u64,
}

impl ShardHeartbeat {
    /// Returns how long `replica` has been unresponsive, or `None` if the leader does not report it as down.
    pub fn unresponsive_duration(&self, replica: ReplicaId) -> Option<Duration> {
        self.down_replicas.iter().find(|(down, _)| *down == replica).map(|(_, silent)| *silent)
    }
}

/// A request to Prophet. A member that is not the leader responds with the leader's address.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum ProphetRequest {
    /// Allocates a store id for a new data directory. A retry returns the same id.
    Register(Box<StoreInfo>),
    /// The heartbeat of a store.
    StoreHeartbeat(Box<StoreHeartbeat>),
    /// Heartbeats of the shards that one store leads.
    ShardHeartbeats {
        /// The sending store. The response contains the operator steps for all shards that this store leads.
        store: StoreId,
        /// One heartbeat for each reported shard.
        heartbeats: Vec<ShardHeartbeat>,
    },
    /// Lists all shards, stores and Prophet members.
    Cluster,
    /// Allocates the ids for the new shard that a split creates.
    AllocateSplitIds {
        /// The shard that is being split.
        shard: ShardId,
        /// The number of replicas that the new shard will have.
        replicas: u32,
    },
    /// Checks whether these replicas are still members of their shards.
    CheckShardMembership(Vec<MembershipQuery>),
    /// An administrator's command.
    Admin(AdminRequest),
    /// Requests the cluster settings.
    Settings,
    /// Changes a setting of the cluster.
    SetSetting {
        /// The name of the setting.
        key: String,
        /// The new value, in the syntax of the configuration file.
        value: String,
    },
    /// Lists the running and the recently finished operators.
    Operators,
    /// Requests an explanation of why Prophet is not changing this shard.
    ExplainScheduling(ShardId),
    /// Unused. Kept because postcard numbers variants by position.
    Health,
    /// Requests the term and index of the last log entry from a member that knows no leader.
    LastLogPosition,
    /// Unused. Kept because postcard numbers variants by position.
    ContinueAlone(Vec<String>),
    /// Lists all users. The response omits them if the sender's list is current.
    Users {
        /// The hash of the list of users that the sender already has, as computed by [`User::hash_all`].
        known: Option<u64>,
    },
    /// Adds a user, or replaces the user with the same name.
    PutUser(User),
    /// Removes the user with this name.
    RemoveUser(String),
    /// Requests the leader's view of the cluster, for the health diagnosis.
    HealthView,
    /// Requests the current [`ClusterPolicy`] (users, settings and drains). The response omits it if the sender's copy
    /// is current.
    Policy {
        /// The version ([`ClusterPolicy::version`]) of the sender's copy of the users, settings and drains, or zero if
        /// it has no copy.
        known: u64,
    },
    /// Requests a Prophet member's copy of the cluster metadata, even if the member is not the leader. The response
    /// includes the stores that have contacted that member while searching for a leader.
    KnownClusterMetadata,
    /// Makes a leaderless Prophet member continue as the only member, because a majority of the members ran on the
    /// `lost` nodes. The member first catches up on the metadata in `knowledge`.
    CatchUpAndBecomeSoleMember {
        /// The names of the lost nodes.
        lost: Vec<String>,
        /// The cluster metadata that the surviving nodes know, merged into one copy.
        knowledge: Box<KnownClusterMetadata>,
    },
    /// Reports the request load and the idle shards of a store.
    ReportStoreActivity(Box<StoreActivityReport>),
    /// Checks whether an administrator may merge the shard that starts at this key into its left neighbour. Changes
    /// nothing. The response is [`ProphetReply::Accepted`] or the reason for a rejection.
    CheckMergeAllowed(Vec<u8>),
    /// Lists the keys that receive too many requests.
    HotKeys,
    /// Lists the slow stores. A store also uses this request to report its own latency measurements; other callers send
    /// `None`.
    ReportAndListSlowStores(Option<super::NodeSlownessReport>),
    /// Edits the named user, for example to rotate its token or grant it rights.
    EditUser(String, UserEdit),
    /// Records that a backup completed at this Unix time, in seconds.
    RecordBackup(u64),
    /// Requests the time of the last backup.
    LastBackup,
    /// The heartbeat of a store that has orphaned ranges (rows kept from former replicas), with the first
    /// [`LeaderlessReplica::PER_HEARTBEAT_MAX`] of those ranges.
    StoreHeartbeatWithOrphans(Box<StoreHeartbeat>, Vec<LeaderlessReplica>),
    /// Records that a continuous backup can restore to this Unix time, in seconds.
    RecordRestorePoint(u64),
    /// Requests the time of the latest restore point of a continuous backup.
    LastRestorePoint,
    /// Raises [`ClusterSettings::first_generation`], so that a cluster restored from a backup does not reuse key
    /// versions. Requires [`ClusterVersion::RELEASE_0_2_0`].
    RaiseKeyVersionGeneration(u64),
    /// Clears [`ClusterSettings::is_closed`]. Requires [`ClusterVersion::RELEASE_0_2_0`].
    OpenToClients,
}

impl ProphetRequest {
    /// Builds a store heartbeat request, using the variant with orphaned ranges (rows kept from former replicas) only
    /// if the store has any.
    pub fn store_heartbeat(heartbeat: StoreHeartbeat, orphaned_ranges: Vec<LeaderlessReplica>) -> ProphetRequest {
        if orphaned_ranges.is_empty() {
            return ProphetRequest::StoreHeartbeat(Box::new(heartbeat));
        }
        ProphetRequest::StoreHeartbeatWithOrphans(Box::new(heartbeat), orphaned_ranges)
    }

    /// Returns whether the request is an administrator's command. Such a request must not be retried, because the retry
    /// could override another administrator's decision made in the meantime.
    pub fn changes_cluster(&self) -> bool {
        self.changes_users() || matches!(self, ProphetRequest::Admin(_) | ProphetRequest::SetSetting { .. })
    }

    /// Returns whether the request adds, changes or removes a user.
    pub fn changes_users(&self) -> bool {
        matches!(self, ProphetRequest::PutUser(_) | ProphetRequest::RemoveUser(_) | ProphetRequest::EditUser(..))
    }
}

/// A reason for which Prophet rejects a request, where the sender must tell it apart from other rejections.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProphetRefusal {
    /// An administrator has removed the store that sent the heartbeat.
    StoreRemoved,
    /// The key in [`ProphetRequest::CheckMergeAllowed`] lies inside a shard rather than at a shard boundary.
    KeyIsNotShardBoundary,
}

/// Prophet's response to a [`ProphetRequest`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum ProphetReply {
    /// The member is not the leader. Contains the leader's `rpc_address`, if known.
    NotLeader(Option<String>),
    /// The store is registered. Its id never changes.
    Registered {
        /// The id of the cluster.
        cluster: ClusterId,
        /// The id assigned to the store.
        store: StoreId,
        /// The version of the cluster.
        version: ClusterVersion,
    },
    /// Response to [`ProphetRequest::StoreHeartbeat`].
    StoreHeartbeat(StoreHeartbeatResponse),
    /// Response to [`ProphetRequest::ShardHeartbeats`].
    Shards {
        /// The operator steps to execute on the shards that the store leads.
        orders: Vec<OperatorCommand>,
        /// Whether Prophet has a new leader that needs a heartbeat from every shard, including quiesced ones.
        report_all: bool,
    },
    /// Response to [`ProphetRequest::Cluster`].
    Cluster {
        /// The id of the cluster.
        cluster: ClusterId,
        /// The routes of all shards.
        routes: Vec<ShardRoute>,
        /// All stores in the cluster.
        stores: Vec<StoreInfo>,
        /// All Prophet members.
        members: Vec<MemberInfo>,
        /// The member that leads Prophet.
        leader: ReplicaId,
        /// The quarantined replicas on live stores.
        quarantined: Vec<ReplicaId>,
    },
    /// Response to [`ProphetRequest::AllocateSplitIds`]. The ids may be used for this split only.
    SplitIds {
        /// The id of the new shard.
        shard: ShardId,
        /// The ids of the new shard's replicas.
        replicas: Vec<ReplicaId>,
    },
    /// Response to [`ProphetRequest::CheckShardMembership`]: those of the queried replicas that are no longer members
    /// of their shards.
    RemovedReplicas(Vec<ReplicaRemovalNotice>),
    /// Response to an administrator's command: Prophet has accepted the change and starts to carry it out.
    Accepted,
    /// Response to [`ProphetRequest::Settings`].
    Settings(Box<ClusterSettings>),
    /// Response to [`ProphetRequest::Operators`].
    Operators {
        /// The operators in progress.
        running: Vec<OperatorInfo>,
        /// The recently finished operators, newest first.
        recent: Vec<OperatorInfo>,
        /// Prophet's recent decisions about stores, newest first.
        decisions: Vec<SchedulingDecision>,
        /// The number of operators that Prophet's current leader has started.
        total: u64,
    },
    /// Response to [`ProphetRequest::ExplainScheduling`]: the explanation, as a list of sentences.
    ShardExplanation(Vec<String>),
    /// Unused. Kept because postcard numbers variants by position.
    Health(Health),
    /// Response to [`ProphetRequest::LastLogPosition`]: the term and index of the last log entry.
    LastLogPosition((u64, u64)),
    /// Prophet cannot serve the request at the moment, and the sender may retry.
    RetryLater(String),
    /// The request had no effect, because it conflicts with Prophet's state.
    Refused(String),
    /// The outcome is unknown: the request may have been committed, or may still be.
    OutcomeUnknown(String),
    /// Response to [`ProphetRequest::Users`]: all users sorted by name, or `None` if the sender's list is current.
    Users(Option<Vec<User>>),
    /// Response to [`ProphetRequest::HealthView`].
    HealthView(Box<ProphetHealthView>),
    /// Response to [`ProphetRequest::Policy`], with `None` if the sender's copy is current.
    Policy(Option<Box<ClusterPolicy>>),
    /// Response to [`ProphetRequest::KnownClusterMetadata`].
    ClusterKnowledge(Box<KnownClusterMetadata>),
    /// Response to [`ProphetRequest::ReportStoreActivity`]: the splits and merges that the store should execute.
    SplitsAndMerges(Vec<SplitOrMergeCommand>),
    /// Response to [`ProphetRequest::HotKeys`], hottest key first.
    HotKeys(Vec<HotKey>),
    /// Response to [`ProphetRequest::ReportAndListSlowStores`].
    SlowStores(Vec<super::SlowStore>),
    /// Response to [`ProphetRequest::LastBackup`] and [`ProphetRequest::LastRestorePoint`]: the time of the last backup
    /// or restore point in Unix seconds, or `None` if none was recorded.
    LastBackup(Option<u64>),
    /// Response to [`ProphetRequest::StoreHeartbeatWithOrphans`]. Also lists the parts of the store's orphaned ranges
    /// (rows kept from former replicas) that live shards now serve, which proves that another copy exists.
    StoreHeartbeatWithServedOrphans(StoreHeartbeatResponse, Vec<OrphanedKeysServedElsewhere>),
    /// A rejection like [`Self::Refused`], with a cause that the sender can match on.
    RefusedWithCause(ProphetRefusal, String),
}

impl ProphetReply {
    /// Returns the response to a heartbeat from a store that an administrator has removed.
    pub fn store_removed(store: StoreId) -> ProphetReply {
        let text = format!("{store} was removed from the cluster by an administrator");
        ProphetReply::RefusedWithCause(ProphetRefusal::StoreRemoved, text)
    }

    /// Returns the rejection of a merge at a key that lies inside `shard`.
    pub fn key_is_not_shard_boundary(shard: ShardId) -> ProphetReply {
        let text = format!("key: no border between two shards lies at this key, which is inside {shard}");
        ProphetReply::RefusedWithCause(ProphetRefusal::KeyIsNotShardBoundary, text)
    }
}

/// Prophet's response to a store heartbeat.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct StoreHeartbeatResponse {
    /// All stores and their addresses.
    pub stores: Vec<StoreInfo>,
    /// All Prophet members.
    pub members: Vec<MemberInfo>,
    /// The shards whose first replica this store must create. No store has reported them yet.
    pub shards_to_create: Vec<Shard>,
    /// The recoveries from quorum loss that this store must execute. Each is listed until its recovered shards have
    /// been reported to Prophet.
    pub recoveries_to_run: Vec<ShardRecoveryCommand>,
    /// Shards that have lost their quorum and may have data on this store. The store's next heartbeat reports whether
    /// they do.
    pub lost_quorum_shards: Vec<ShardId>,
    /// The cluster version that is in effect, which determines the messages and commands that nodes may send.
    pub version: ClusterVersion,
    /// The cluster version to which the store must raise its data directory. All builds in the cluster support it.
    pub target_data_dir_version: ClusterVersion,
    /// The cluster settings, which determine the store's heartbeat intervals and shard capacity.
    pub settings: Box<ClusterSettings>,
}

/// Prophet's instruction to a shard's leader to execute one operator step. It is ignored if the shard's `conf_ver` has
/// changed in the meantime.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OperatorCommand {
    /// The shard to change.
    pub shard: ShardId,
    /// The membership version on which Prophet based the step.
    pub conf_ver: u64,
    /// The step to execute.
    pub step: ShardStep,
}

/// One step of an operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ShardStep {
    /// Adds a learner, or promotes a learner to voter.
    PutPeer(Peer),
    /// Removes a replica.
    Remove(Peer),
    /// Transfers the leadership to this voter.
    TransferLeader(Peer),
}

/// A query to Prophet whether a replica is still a member of its shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MembershipQuery {
    /// The shard that the replica belongs to.
    pub shard: ShardId,
    /// The id of the replica, or zero if the store cannot read it.
    pub replica: ReplicaId,
    /// The highest `conf_ver` (the version of the shard's membership) at which the replica is known to have been a
    /// member.
    pub conf_ver: u64,
}

/// An administrator's command that changes replicas, stores or Prophet's membership.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AdminRequest {
    /// Transfers the shard's leadership to its voter on the given store.
    TransferLeader(ShardId, StoreId),
    /// Adds a replica of the shard on the given store.
    AddReplica(ShardId, StoreId),
    /// Removes the shard's replica on the given store.
    RemoveReplica(ShardId, StoreId),
    /// Moves all replicas off the store, and places no new ones on it.
    Drain(StoreId),
    /// Cancels a drain and returns the store to service.
    Undrain(StoreId),
    /// Removes the store permanently. The store must be empty.
    RemoveStore(StoreId),
    /// Declares the store's data lost. Its shards continue without it.
    DeclareStoreLost(StoreId),
    /// Removes this member from Prophet's group permanently.
    RemoveMember(ReplicaId),
}

/// A description of an operator, for administrators.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OperatorInfo {
    /// The shard that the operator changes.
    pub shard: ShardId,
    /// The kind of change: `repair`, `balance-leaders`, `balance-shards`, `location`, `admin`.
    pub kind: String,
    /// A description of each of the operator's steps.
    pub steps: Vec<String>,
    /// The number of completed steps.
    pub completed_steps: u32,
    /// The reason why the operator was started.
    pub reason: String,
    /// A description of how the operator finished, or empty while it is running.
    pub outcome: String,
    /// Milliseconds since the operator finished, or since it started if it is still running.
    pub age_ms: u64,
    /// How the operator finished, or `None` while it is running.
    pub outcome_kind: Option<OperatorOutcome>,
}

crate::tagged_fields!(OperatorInfo { untagged: [shard, kind, steps, completed_steps, reason, outcome, age_ms], 1 => outcome_kind });

/// The ways in which an operator can finish. Client programs see the variant names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr, strum::EnumString)]
#[strum(serialize_all = "kebab-case")]
pub enum OperatorOutcome {
    /// The operator completed all its steps.
    Done,
    /// The shard's membership was changed by something other than the operator's steps.
    Overtaken,
    /// Another operator was started on the same shard.
    Replaced,
    /// The operator was cancelled for any other reason.
    Cancelled,
}

impl OperatorOutcome {
    /// Returns the description of the outcome. For a cancelled operator, the caller appends the reason.
    pub const fn text(self) -> &'static str {
        match self {
            OperatorOutcome::Done => "done",
            OperatorOutcome::Overtaken => "cancelled: the membership changed otherwise",
            OperatorOutcome::Replaced => "replaced by another one",
            OperatorOutcome::Cancelled => "cancelled",
        }
    }
}

/// A record, shown to administrators, of Prophet's decision to change the state of a store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SchedulingDecision {
    /// A human-readable description of the decision: the store, its new state and the reason.
    pub description: String,
    /// Milliseconds since the decision.
    pub age_ms: u64,
}

/// A node's request to become a member of Prophet's group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinRequest {
    /// The prospective member. Its `id` has not been assigned yet.
    pub member: MemberInfo,
    /// The newest cluster version that the node's build supports.
    pub supported_cluster_version: ClusterVersion,
}

/// The response to a [`JoinRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum JoinReply {
    /// The node has been added, or was already a member.
    Joined {
        /// The id of the cluster.
        cluster: ClusterId,
        /// The new member's id.
        id: ReplicaId,
    },
    /// The member is not the leader. Contains the leader's address, if known.
    NotLeader(Option<String>),
    /// The node cannot join at the moment and should retry.
    RetryLater(String),
    /// The request is rejected permanently, because it conflicts with Prophet's state.
    Refused(String),
    /// The request is rejected permanently, because the member with this data directory was removed.
    MemberRemoved(String),
}

impl JoinReply {
    /// Returns the permanent rejection for a node that tries to join with the data directory of a removed member.
    pub fn removed() -> JoinReply {
        JoinReply::MemberRemoved(
            "this member was removed from Prophet; with an empty data folder it can join again".into(),
        )
    }
}
