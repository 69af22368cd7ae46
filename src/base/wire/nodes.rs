//! The cluster's records of its stores and of the members of Prophet's group.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{
    tagged::HasTaggedFields,
    types::{ClusterVersion, Incarnation, NodeToken, ReplicaId, StoreId},
};

/// The number of missed heartbeats after which a store is considered unresponsive.
const MISSED_HEARTBEATS_MAX: u32 = 3;

/// The record of a store: what the store reports about itself, and the state that Prophet adds.
#[derive(Clone, Debug, PartialEq)]
pub struct StoreInfo {
    /// The id of the store.
    pub id: StoreId,
    /// The token that identifies the store's data directory.
    pub node: NodeToken,
    /// The latest run of the store's node that Prophet knows of.
    pub incarnation: Incarnation,
    /// The name of the store's node, from the `[prophet] name` setting.
    pub name: String,
    /// The `host:port` on which the store receives raft messages.
    pub raft_address: String,
    /// The `host:port` on which the store receives requests.
    pub client_address: String,
    /// The newest cluster version that the node's build supports. While `hold-upgrade` keeps a rollback possible, the
    /// node reports an older version here, and the real one in [`Self::supported_version_without_hold`].
    pub supported_cluster_version: ClusterVersion,
    /// The cluster version of the store's data directory. A build that does not support this version refuses to open
    /// the directory.
    pub data_dir_version: ClusterVersion,
    /// The labels from the node's configuration, used for replica placement.
    pub labels: Vec<(String, String)>,
    /// The size of the store's disk in bytes, or the configured capacity.
    pub disk_capacity_bytes: u64,
    /// The space available for client writes in bytes: the free space minus the store's reserve.
    pub available_disk_bytes: u64,
    /// The number of replicas on the store.
    pub shard_count: u64,
    /// The number of shards that the store leads.
    pub leader_count: u64,
    /// Milliseconds until the store's next heartbeat.
    pub heartbeat_interval_ms: u64,
    /// The state that Prophet has assigned to the store. The store does not report this field.
    pub state: StoreState,
    /// Milliseconds since Prophet's leader last heard from the store, or `None` if it has not since its election.
    pub heartbeat_age_ms: Option<u64>,
    /// The newest cluster version that the node's build really supports, while the `hold-upgrade` setting makes the
    /// node report an older one in [`Self::supported_cluster_version`]. `None` otherwise.
    pub supported_version_without_hold: Option<ClusterVersion>,
    /// The cluster version up to which an administrator has allowed the cluster to upgrade. It overrides the
    /// `hold-upgrade` setting, which otherwise keeps the cluster at its old version.
    pub upgrade_target: Option<ClusterVersion>,
    /// The endpoint at which the node serves etcd clients.
    pub etcd_port: EtcdPortStatus,
    /// The node's `etcd.auto-compaction-retention`, in whole milliseconds. Set only on a node that serves etcd clients.
    pub etcd_retention: Option<Duration>,
    /// The first id that Prophet allocated after the cluster's last restore from volume snapshots, if any. Each node
    /// reports the highest value in its address book, so a new node learns it from the `StoreInfo` of any store.
    pub first_id_after_restore: Option<u64>,
}

crate::tagged_fields!(StoreInfo {
    untagged: [
        id,
        node,
        incarnation,
        name,
        raft_address,
        client_address,
        supported_cluster_version,
        data_dir_version,
        labels,
        disk_capacity_bytes,
        available_disk_bytes,
        shard_count,
        leader_count,
        heartbeat_interval_ms,
        state,
        heartbeat_age_ms,
        supported_version_without_hold,
        upgrade_target,
        etcd_port,
        etcd_retention,
        first_id_after_restore,
    ],
});

impl Default for StoreInfo {
    fn default() -> StoreInfo {
        StoreInfo::with_default_fields()
    }
}

/// Whether a node serves etcd clients, and at which URL.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum EtcdPortStatus {
    /// The node has not reported its endpoint.
    #[default]
    Unknown,
    /// The node does not serve etcd clients.
    Closed,
    /// The node serves etcd clients at this URL.
    ServedAt(String),
}

impl StoreInfo {
    /// Returns the node's name and the store's id, for logs.
    pub fn full_name(&self) -> String {
        format!("{} ({})", self.name, self.id)
    }

    /// Returns the node's name and raft address. Both stay the same when the node gets a new data directory, so they
    /// identify a store's replacement.
    pub fn name_and_address(&self) -> (&str, &str) {
        (&self.name, &self.raft_address)
    }

    /// Returns the newest cluster version that the node's build supports, even while `hold-upgrade` makes it report an
    /// older one.
    pub fn newest_supported_version(&self) -> ClusterVersion {
        self.supported_version_without_hold.unwrap_or(self.supported_cluster_version)
    }

    /// Returns the interval between the store's heartbeats.
    pub fn heartbeat_interval(&self) -> Duration {
        Duration::from_millis(self.heartbeat_interval_ms)
    }

    /// Returns the heartbeat timeout, after which the store gets no new replicas and is assumed to lead no shards.
    pub fn heartbeat_timeout(&self) -> Duration {
        self.heartbeat_interval().saturating_mul(MISSED_HEARTBEATS_MAX)
    }

    /// Returns whether the store is down, or has sent Prophet's leader no heartbeat for [`Self::heartbeat_timeout`].
    pub fn is_down_or_unresponsive(&self) -> bool {
        let silence = self.heartbeat_age_ms.map(Duration::from_millis);
        self.state == StoreState::Down || silence.is_some_and(|silence| silence > self.heartbeat_timeout())
    }
}

/// The state that Prophet assigns to a store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum StoreState {
    /// The store is in use.
    #[default]
    Up,
    /// The store has been unresponsive for longer than `max-container-down-time`. Its replicas are rebuilt elsewhere.
    Down,
    /// An administrator has requested that all replicas be moved off the store.
    Draining,
    /// An administrator has declared the store's data lost. Its shards continue without it, and it may not rejoin.
    Lost,
    /// The store was removed permanently and may not rejoin.
    Removed,
}

impl StoreState {
    /// Returns whether the store is lost or removed, and so may not rejoin the cluster.
    pub fn is_lost_or_removed(self) -> bool {
        matches!(self, StoreState::Lost | StoreState::Removed)
    }

    /// Returns the name of the state, as shown in logs and the API.
    pub fn name(self) -> &'static str {
        match self {
            StoreState::Up => "up",
            StoreState::Down => "down",
            StoreState::Draining => "draining",
            StoreState::Lost => "lost",
            StoreState::Removed => "removed",
        }
    }
}

/// A member of Prophet's group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberInfo {
    /// The member's replica id in Prophet's raft group.
    pub id: ReplicaId,
    /// The token that identifies the member's data directory.
    pub node: NodeToken,
    /// The member's configured name.
    pub name: String,
    /// The `host:port` on which the member receives Prophet's raft messages.
    pub peer_address: String,
    /// The URL at which the member serves discovery requests.
    pub client_url: String,
    /// The `host:port` on which the member receives heartbeats and lookups.
    pub rpc_address: String,
    /// Whether the member is a voter rather than a learner.
    pub voter: bool,
}

impl MemberInfo {
    /// Returns this member with its addresses replaced by those of `current`.
    pub fn with_addresses_of(self, current: &MemberInfo) -> MemberInfo {
        let MemberInfo { peer_address, client_url, rpc_address, .. } = current.clone();
        MemberInfo { peer_address, client_url, rpc_address, ..self }
    }
}
