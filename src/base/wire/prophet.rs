//! Messages between stores and Prophet, and between members of Prophet's group.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{
    config::ClusterSettings,
    types::{
        ClusterId, ClusterVersion, KeyRange, Peer, ReplicaId, Shard, ShardId, ShardRoute, StoreId, User, UserEdit,
    },
};

use super::{Activity, BoundaryOrder, Health, HotKey, Knowledge, MemberInfo, Oversight, Policy, Removal, StoreInfo};

/// A store's heartbeat.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct StoreHeartbeat {
    /// The store's report; Prophet ignores `heard_ms_ago`.
    pub info: StoreInfo,
    /// Its replicas that are out of service, ascending. The replica id is zero where the row cannot be read.
    pub quarantined: Vec<(ShardId, ReplicaId)>,
    /// Its replicas with data that know no leader, ascending by shard; the first [`Leaderless::MAX`].
    pub leaderless: Vec<Leaderless>,
    /// Shards that Prophet sought data of, and that have none here.
    pub without: Vec<ShardId>,
}

/// A replica with data that knows no leader. If the others are lost for good, its shard can go on with its data.
///
/// A *remnant*, the rows that a store has kept of a former replica, is reported in the same form. Its descriptor then
/// has only the keys that are kept, and its log ends with the last entry that was applied.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Leaderless {
    /// The replica.
    pub replica: ReplicaId,
    /// Its descriptor. Entries that it has not applied may change it.
    pub shard: Shard,
    /// Term and index of the last entry in its log.
    pub log_end: (u64, u64),
}

impl Leaderless {
    /// Replicas in one heartbeat.
    pub const MAX: usize = 1024;
}

/// Keys of a remnant that a leader has reported since Prophet heard of that remnant. So they have another copy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServedKeys {
    /// The replica that has left the remnant.
    pub replica: ReplicaId,
    /// The keys.
    pub range: KeyRange,
}

/// Shards that lost the majority of their replicas for good go on with the data of one replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recovery {
    /// The shard of that replica.
    pub shard: ShardId,
    /// The replica; none if no data are left. Then the shards begin empty.
    pub replica: ReplicaId,
    /// The shards that go on, each with one new replica, all on the store of the old one.
    pub into: Vec<Shard>,
}

/// A shard's heartbeat, by the replica that leads it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardHeartbeat {
    /// Descriptor, leader and term.
    pub route: ShardRoute,
    /// Replicas whose log is close to the leader's. A learner among them may be promoted.
    pub caught_up: Vec<ReplicaId>,
    /// Replicas that have been silent for some time, and for how long.
    pub down: Vec<(ReplicaId, Duration)>,
    /// Bytes of keys and values.
    pub size: u64,
}

impl ShardHeartbeat {
    /// For how long `replica` has been silent, if the leader misses it.
    pub fn silence(&self, replica: ReplicaId) -> Option<Duration> {
        self.down.iter().find(|(down, _)| *down == replica).map(|(_, silent)| *silent)
    }
}

/// A request to Prophet. A member that does not lead answers with the leader's address.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum ProphetRequest {
    /// A new data folder asks for its store id. Asking again gives the same id.
    Register(Box<StoreInfo>),
    /// The heartbeat of a store.
    StoreHeartbeat(Box<StoreHeartbeat>),
    /// Heartbeats of the shards that one store leads.
    ShardHeartbeats {
        /// The store. The answer has orders for all shards that it leads.
        store: StoreId,
        /// The heartbeats.
        heartbeats: Vec<ShardHeartbeat>,
    },
    /// All shards, stores and members.
    Cluster,
    /// Ids for a new shard that comes of a split.
    SplitIds {
        /// The shard.
        shard: ShardId,
        /// Replicas that the new shard will have.
        replicas: u32,
    },
    /// Asks whether these replicas are still members.
    Membership(Vec<MembershipAsk>),
    /// A command of an administrator.
    Admin(AdminRequest),
    /// The settings of the cluster.
    Settings,
    /// Changes a setting of the cluster.
    SetSetting {
        /// Its name.
        key: String,
        /// Its value, as in a configuration file.
        value: String,
    },
    /// Operators under way, and recent ones.
    Operators,
    /// Why Prophet leaves this shard as it is.
    Explain(ShardId),
    /// Unused. It keeps the numbers of later variants.
    Health,
    /// To a member that knows no leader: how long is its log?
    LogEnd,
    /// Unused. It keeps the numbers of later variants.
    GoOnAlone(Vec<String>),
    /// All users. The answer has none if the sender knows them.
    Users {
        /// [`User::hash_all`] of those that the sender knows.
        known: Option<u64>,
    },
    /// Adds a user, or replaces the one of that name.
    PutUser(User),
    /// Removes the user of that name.
    RemoveUser(String),
    /// The leader's part of a diagnosis.
    Oversight,
    /// The decisions of administrators. The answer has none if the sender knows them.
    Policy {
        /// The stamp of the sender's policy; zero without one.
        known: u64,
    },
    /// To any member: its metadata, and the stores that have looked for a leader there.
    Knowledge,
    /// To a member without a leader: most members are on the `lost` nodes, so it is to go on alone. It first takes over
    /// what it has missed.
    CatchUpAndGoOn {
        /// The names of the lost nodes.
        lost: Vec<String>,
        /// The knowledge of all nodes that are left.
        knowledge: Box<Knowledge>,
    },
    /// The use of a store's shards.
    Activity(Box<Activity>),
    /// Whether an administrator may merge the shard that begins at this key into the one before it. The answer is
    /// [`ProphetReply::Accepted`] or the reason against it, and nothing changes yet.
    MayMerge(Vec<u8>),
    /// The keys that get too many requests.
    HotKeys,
    /// The stores that are slow. A store adds its own condition.
    SlowStores(Option<super::Condition>),
    /// Changes the user of that name.
    EditUser(String, UserEdit),
    /// A backup was completed at this second since 1970.
    NoteBackup(u64),
    /// The time of the last backup.
    LastBackup,
    /// The heartbeat of a store that has remnants, with the first [`Leaderless::MAX`] of them.
    StoreHeartbeatWithRemnants(Box<StoreHeartbeat>, Vec<Leaderless>),
    /// A continuous backup can restore this second since 1970.
    NotePoint(u64),
    /// The time of the last point of a continuous backup.
    LastPoint,
    /// Raises [`ClusterSettings::first_generation`]. Since [`ClusterVersion::SAFE_DEFAULTS`].
    RaiseGeneration(u64),
}

impl ProphetRequest {
    /// The heartbeat of a store. Only a store in a cluster that knows remnants has any.
    pub fn store_heartbeat(heartbeat: StoreHeartbeat, remnants: Vec<Leaderless>) -> ProphetRequest {
        if remnants.is_empty() {
            return ProphetRequest::StoreHeartbeat(Box::new(heartbeat));
        }
        ProphetRequest::StoreHeartbeatWithRemnants(Box::new(heartbeat), remnants)
    }

    /// Whether it is a command of an administrator. It must not be sent twice, since another administrator may have
    /// decided otherwise meanwhile.
    pub fn changes_cluster(&self) -> bool {
        self.changes_users() || matches!(self, ProphetRequest::Admin(_) | ProphetRequest::SetSetting { .. })
    }

    /// Whether it is such a command about a user.
    pub fn changes_users(&self) -> bool {
        matches!(self, ProphetRequest::PutUser(_) | ProphetRequest::RemoveUser(_) | ProphetRequest::EditUser(..))
    }
}

/// A reason for a refusal of Prophet on which the sender acts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProphetRefusal {
    /// An administrator has removed the store that sends the heartbeat.
    StoreRemoved,
    /// The key of [`ProphetRequest::MayMerge`] is inside a shard.
    NoBoundary,
}

/// A response of Prophet.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum ProphetReply {
    /// This member does not lead. The leader's `rpc_address`, if it is known.
    NotLeader(Option<String>),
    /// The store is registered. Its id never changes.
    Registered {
        /// The cluster.
        cluster: ClusterId,
        /// The store.
        store: StoreId,
        /// The version of the cluster.
        version: ClusterVersion,
    },
    /// To [`ProphetRequest::StoreHeartbeat`].
    Store(StoreOrders),
    /// To [`ProphetRequest::ShardHeartbeats`].
    Shards {
        /// Steps for the leaders of shards.
        orders: Vec<ShardOrder>,
        /// Whether Prophet's leader is new and needs a heartbeat of every shard, quiet ones included.
        report_all: bool,
    },
    /// To [`ProphetRequest::Cluster`].
    Cluster {
        /// The cluster.
        cluster: ClusterId,
        /// All shards.
        routes: Vec<ShardRoute>,
        /// All stores.
        stores: Vec<StoreInfo>,
        /// All Prophet members.
        members: Vec<MemberInfo>,
        /// The leading member.
        leader: ReplicaId,
        /// Replicas that are out of service on a store that lives.
        quarantined: Vec<ReplicaId>,
    },
    /// To [`ProphetRequest::SplitIds`]. The ids are for this split alone.
    SplitIds {
        /// The new shard.
        shard: ShardId,
        /// Its replicas.
        replicas: Vec<ReplicaId>,
    },
    /// To [`ProphetRequest::Membership`]: the replicas that were removed.
    Removed(Vec<Removal>),
    /// To a command of an administrator: the change is decided and begins.
    Accepted,
    /// To [`ProphetRequest::Settings`].
    Settings(Box<ClusterSettings>),
    /// To [`ProphetRequest::Operators`].
    Operators {
        /// Under way.
        running: Vec<OperatorInfo>,
        /// Ended, the latest first.
        recent: Vec<OperatorInfo>,
        /// About stores, the latest first.
        decisions: Vec<Decision>,
        /// Operators that this leader has started.
        total: u64,
    },
    /// To [`ProphetRequest::Explain`]: sentences.
    Explained(Vec<String>),
    /// Unused. It keeps the numbers of later variants.
    Health(Health),
    /// To [`ProphetRequest::LogEnd`]: term and index of the last entry.
    LogEnd((u64, u64)),
    /// Not now; the sender may ask again.
    Later(String),
    /// It did not happen, because the request contradicts what Prophet knows.
    Refused(String),
    /// It may have been decided, or may be yet.
    Unknown(String),
    /// To [`ProphetRequest::Users`]: all users, by name; `None` if the sender knows them.
    Users(Option<Vec<User>>),
    /// To [`ProphetRequest::Oversight`].
    Oversight(Box<Oversight>),
    /// To [`ProphetRequest::Policy`]; `None` if the sender knows it.
    Policy(Option<Box<Policy>>),
    /// To [`ProphetRequest::Knowledge`].
    Knowledge(Box<Knowledge>),
    /// To [`ProphetRequest::Activity`].
    Boundaries(Vec<BoundaryOrder>),
    /// To [`ProphetRequest::HotKeys`], the hottest first.
    HotKeys(Vec<HotKey>),
    /// To [`ProphetRequest::SlowStores`].
    SlowStores(Vec<super::SlowStore>),
    /// To [`ProphetRequest::LastBackup`] and [`ProphetRequest::LastPoint`]: seconds since 1970, if a time was noted.
    LastBackup(Option<u64>),
    /// To [`ProphetRequest::StoreHeartbeatWithRemnants`], if some of their keys are served.
    StoreWithServedKeys(StoreOrders, Vec<ServedKeys>),
    /// As [`Self::Refused`], with the cause.
    RefusedFor(ProphetRefusal, String),
}

impl ProphetReply {
    /// The answer to the heartbeat of a store that an administrator has removed.
    pub fn store_removed(store: StoreId) -> ProphetReply {
        let text = format!("{store} was removed from the cluster by an administrator");
        ProphetReply::RefusedFor(ProphetRefusal::StoreRemoved, text)
    }

    /// The refusal of a merge at a key inside `shard`.
    pub fn no_boundary(shard: ShardId) -> ProphetReply {
        let text = format!("key: no border between two shards is there; it is in {shard}");
        ProphetReply::RefusedFor(ProphetRefusal::NoBoundary, text)
    }
}

/// The answer to a store's heartbeat.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct StoreOrders {
    /// All stores and their addresses.
    pub stores: Vec<StoreInfo>,
    /// All Prophet members.
    pub members: Vec<MemberInfo>,
    /// Shards whose first replica this store must create: no store has reported them yet.
    pub create: Vec<Shard>,
    /// Shards that this store must recover: no store has reported them yet.
    pub recover: Vec<Recovery>,
    /// Shards that have lost their majority, and may have data here: the next heartbeat says whether.
    pub seek: Vec<ShardId>,
    /// The version of the cluster.
    pub version: ClusterVersion,
    /// The version that the store's data folder must get: all builds know it.
    pub folder: ClusterVersion,
    /// The settings of the cluster. The store's heartbeat intervals and its shard capacity follow from them.
    pub settings: Box<ClusterSettings>,
}

/// An order to the leader of a shard. It is void if `conf_ver` has changed since.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardOrder {
    /// The shard.
    pub shard: ShardId,
    /// The membership that it was decided on.
    pub conf_ver: u64,
    /// The step.
    pub step: ShardStep,
}

/// One step of an operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ShardStep {
    /// Adds a learner, or makes a learner a voter.
    Put(Peer),
    /// Removes a replica.
    Remove(Peer),
    /// Transfers the leadership to this voter.
    Lead(Peer),
}

/// A question whether a replica is still a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MembershipAsk {
    /// Its shard.
    pub shard: ShardId,
    /// The replica; zero where the store cannot read the id.
    pub replica: ReplicaId,
    /// The newest membership that is known to have it.
    pub conf_ver: u64,
}

/// A command of an administrator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AdminRequest {
    /// Transfer the shard's leadership to its voter on that store.
    TransferLeader(ShardId, StoreId),
    /// Add a replica of the shard on that store.
    AddReplica(ShardId, StoreId),
    /// Remove the shard's replica on that store.
    RemoveReplica(ShardId, StoreId),
    /// Empty the store, and give it nothing new.
    Drain(StoreId),
    /// Use the store again.
    Undrain(StoreId),
    /// Remove the store for good. It must be empty.
    RemoveStore(StoreId),
    /// Give up a store whose data are lost. Its shards go on without it.
    GiveUp(StoreId),
    /// Remove this member of Prophet's group for good.
    RemoveMember(ReplicaId),
}

/// An operator as administrators see it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OperatorInfo {
    /// The shard.
    pub shard: ShardId,
    /// The kind of change: `repair`, `balance-leaders`, `balance-shards`, `location`, `admin`.
    pub kind: String,
    /// Its steps in words.
    pub steps: Vec<String>,
    /// How many of them are done.
    pub done: u32,
    /// The reason for it.
    pub reason: String,
    /// Its end in words; empty while it runs.
    pub outcome: String,
    /// Milliseconds since it began or ended.
    pub age_ms: u64,
    /// How it has ended; `None` while it runs.
    pub end: Option<OperatorEnd>,
}

crate::tagged_fields!(OperatorInfo { untagged: [shard, kind, steps, done, reason, outcome, age_ms], 1 => end });

/// The ways in which an operator ends. Programs see the names of the variants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr, strum::EnumString)]
#[strum(serialize_all = "kebab-case")]
pub enum OperatorEnd {
    /// All its steps are done.
    Done,
    /// The membership of its shard has changed in another way than by its steps.
    Overtaken,
    /// Another operator of its shard has begun.
    Replaced,
    /// It was cancelled for another reason.
    Cancelled,
}

impl OperatorEnd {
    /// Its text. That of a cancelled operator is followed by the reason.
    pub const fn text(self) -> &'static str {
        match self {
            OperatorEnd::Done => "done",
            OperatorEnd::Overtaken => "cancelled: the membership changed otherwise",
            OperatorEnd::Replaced => "replaced by another one",
            OperatorEnd::Cancelled => "cancelled",
        }
    }
}

/// A decision about a store, as administrators see it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Decision {
    /// The store, its new state and the reason.
    pub what: String,
    /// Milliseconds since the decision.
    pub age_ms: u64,
}

/// A Prophet node asks to become a member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinRequest {
    /// The new member; its `id` is not known yet.
    pub member: MemberInfo,
    /// The newest version that its build knows.
    pub build: ClusterVersion,
}

/// The answer to [`JoinRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum JoinReply {
    /// The node is a member, since now or earlier.
    Joined {
        /// The cluster.
        cluster: ClusterId,
        /// The new member's id.
        id: ReplicaId,
    },
    /// Ask the leader, if its address is known.
    NotLeader(Option<String>),
    /// Not now; ask again.
    Later(String),
    /// Never: the request contradicts what Prophet knows.
    Refused(String),
    /// Never: the member of this data folder has left for good.
    Removed(String),
}

impl JoinReply {
    /// The answer to a data folder whose member has left for good.
    pub fn removed() -> JoinReply {
        JoinReply::Removed("this member was removed from Prophet; with an empty data folder it can join again".into())
    }
}
