//! Stores and members of Prophet's group, as the cluster knows them.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::types::{ClusterVersion, Incarnation, NodeToken, ReplicaId, StoreId};

/// A store that missed this many heartbeats counts as silent.
const HEARTBEATS_MISSED: u32 = 3;

/// A store, as it reports itself and as Prophet knows it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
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
    /// The newest version that its build knows.
    pub build: ClusterVersion,
    /// The version of its data folder. No build that does not know it opens the folder.
    pub folder: ClusterVersion,
    /// Labels for placement.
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

    /// The label of a node that holds an upgrade. Its value is the newest version that the build knows, while
    /// [`Self::build`] has an older one. Labels pass through a Prophet of any build.
    pub const HOLDS: &str = "matrixkv-holds-upgrade";

    /// The label of a node that an administrator has asked to finish the upgrade to this version.
    pub const FINISHES: &str = "matrixkv-finishes-upgrade";

    /// The label with the URL at which a node serves etcd's clients; empty if it does not.
    pub const ETCD_URL: &str = "matrixkv-etcd-url";

    /// The label with the milliseconds of `etcd.auto-compaction-retention`, on a node that serves etcd's clients.
    pub const ETCD_RETENTION: &str = "matrixkv-etcd-retention";

    /// The label with the first id after the cluster's last restore from snapshots. Each node repeats the highest that it
    /// knows, so a new node learns it with its first addresses.
    pub const RESTORED: &str = "matrixkv-restored";

    /// The labels of its configuration, without those that a node adds itself.
    pub fn configured_labels(&self) -> impl Iterator<Item = &(String, String)> {
        const OWN: [&str; 5] = [
            StoreInfo::HOLDS,
            StoreInfo::FINISHES,
            StoreInfo::ETCD_URL,
            StoreInfo::ETCD_RETENTION,
            StoreInfo::RESTORED,
        ];
        self.labels.iter().filter(|(name, _)| !OWN.contains(&name.as_str()))
    }

    /// The value of the label `name`.
    pub fn label(&self, name: &str) -> Option<&str> {
        self.labels.iter().find(|(label, _)| label == name).map(|(_, value)| value.as_str())
    }

    /// The version in the label `name`.
    pub fn labelled_version(&self, name: &str) -> Option<ClusterVersion> {
        self.label(name)?.parse().ok().map(ClusterVersion)
    }

    /// The newest version that its build knows, also if it holds an upgrade.
    pub fn true_build(&self) -> ClusterVersion {
        self.labelled_version(Self::HOLDS).unwrap_or(self.build)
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
    /// The words with which Prophet refuses a store that is [`Self::Removed`].
    pub const WAS_REMOVED: &str = "was removed from the cluster by an administrator";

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
