//! Stores and members of Prophet's group, as the cluster knows them.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{
    tagged::Tagged,
    types::{ClusterVersion, Incarnation, NodeToken, ReplicaId, StoreId},
};

/// A store that missed this many heartbeats counts as silent.
const HEARTBEATS_MISSED: u32 = 3;

/// A store, as it reports itself and as Prophet knows it.
#[derive(Clone, Debug, PartialEq)]
pub struct StoreInfo {
    /// The store.
    pub id: StoreId,
    /// Its data folder.
    pub node: NodeToken,
    /// The last incarnation that Prophet heard of.
    pub incarnation: Incarnation,
    /// The name of its node: `[prophet] name`.
    pub name: String,
    /// `host:port` of its raft traffic.
    pub raft_address: String,
    /// `host:port` for requests.
    pub client_address: String,
    /// The newest version that its build knows, or an older one while it [holds an upgrade](Self::held_build).
    pub build: ClusterVersion,
    /// The version of its data folder. No build that does not know it opens the folder.
    pub folder: ClusterVersion,
    /// The labels of its configuration, for placement.
    pub labels: Vec<(String, String)>,
    /// Bytes of its disk, or what the configuration says.
    pub capacity: u64,
    /// Bytes that clients may still write: free space beyond the store's reserve.
    pub available: u64,
    /// Replicas that it holds.
    pub shard_count: u64,
    /// Replicas that lead.
    pub leader_count: u64,
    /// Milliseconds until its next heartbeat.
    pub heartbeat_ms: u64,
    /// Prophet's decision about it. The store itself does not know it.
    pub state: StoreState,
    /// Milliseconds since Prophet's leader heard from it; `None` if it has not since it leads.
    pub heard_ms_ago: Option<u64>,
    /// While its node holds an upgrade: the newest version that its build knows.
    pub held_build: Option<ClusterVersion>,
    /// The version to which an administrator has asked its node to finish a held upgrade.
    pub finishes_upgrade: Option<ClusterVersion>,
    /// Where its node serves etcd's clients.
    pub etcd_port: EtcdPort,
    /// `etcd.auto-compaction-retention` in whole milliseconds, on a node that serves etcd's clients.
    pub etcd_retention: Option<Duration>,
    /// The first id after the cluster's last restore from snapshots, if there was one. Each node repeats the highest
    /// that it knows, so a new node learns it with its first addresses.
    pub restored: Option<u64>,
}

crate::tagged_fields!(StoreInfo {
    untagged: [
        id,
        node,
        incarnation,
        name,
        raft_address,
        client_address,
        build,
        folder,
        labels,
        capacity,
        available,
        shard_count,
        leader_count,
        heartbeat_ms,
        state,
        heard_ms_ago,
        held_build,
        finishes_upgrade,
        etcd_port,
        etcd_retention,
        restored,
    ],
});

impl Default for StoreInfo {
    fn default() -> StoreInfo {
        StoreInfo::blank()
    }
}

/// A node's port for etcd's clients.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum EtcdPort {
    /// The node has not said.
    #[default]
    Unknown,
    /// The node has none.
    Closed,
    /// Clients reach it at this URL.
    At(String),
}

impl StoreInfo {
    /// The node's name and the store's id, for logs.
    pub fn full_name(&self) -> String {
        format!("{} ({})", self.name, self.id)
    }

    /// Its node's name and address. A new data folder of the same node has the same.
    pub fn seat(&self) -> (&str, &str) {
        (&self.name, &self.raft_address)
    }

    /// The newest version that its build knows, also if it holds an upgrade.
    pub fn true_build(&self) -> ClusterVersion {
        self.held_build.unwrap_or(self.build)
    }

    /// The time until its next heartbeat.
    pub fn heartbeat(&self) -> Duration {
        Duration::from_millis(self.heartbeat_ms)
    }

    /// After this time without a heartbeat a store gets no new replica and counts as leading nothing.
    pub fn silence_max(&self) -> Duration {
        self.heartbeat().saturating_mul(HEARTBEATS_MISSED)
    }

    /// Whether Prophet's leader has had no heartbeat of it for [`Self::silence_max`].
    pub fn is_silent(&self) -> bool {
        let silence = self.heard_ms_ago.map(Duration::from_millis);
        self.state == StoreState::Down || silence.is_some_and(|silence| silence > self.silence_max())
    }
}

/// Prophet's decision about a store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum StoreState {
    /// The store is in use.
    #[default]
    Up,
    /// It was silent for longer than `max-container-down-time`. Its replicas are rebuilt elsewhere.
    Down,
    /// An administrator empties it.
    Draining,
    /// Its data are lost, by the word of an administrator. Its shards go on without it, and it may not return.
    Lost,
    /// It is gone for good and may not return.
    Removed,
}

impl StoreState {
    /// Whether the store may not return.
    pub fn is_gone(self) -> bool {
        matches!(self, StoreState::Lost | StoreState::Removed)
    }

    /// Its name in logs and the API.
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
    /// The member.
    pub id: ReplicaId,
    /// Its data folder.
    pub node: NodeToken,
    /// Its configured name.
    pub name: String,
    /// `host:port` of Prophet's raft traffic.
    pub peer_address: String,
    /// URL of discovery.
    pub client_url: String,
    /// `host:port` of heartbeats and look-ups.
    pub rpc_address: String,
    /// False while it is a learner.
    pub voter: bool,
}

impl MemberInfo {
    /// This member at the addresses of `now`.
    pub fn moved(self, now: &MemberInfo) -> MemberInfo {
        let MemberInfo { peer_address, client_url, rpc_address, .. } = now.clone();
        MemberInfo { peer_address, client_url, rpc_address, ..self }
    }
}
