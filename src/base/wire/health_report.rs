//! The health report that a node returns on request.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::ShardHeartbeat;
use crate::{
    tagged::HasTaggedFields,
    types::{NodeToken, Shard, ShardId, StoreId},
};

/// A node's current health report. Fetched on demand, because heartbeats are too stale for deciding whether another
/// node may safely stop.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HealthReport {
    /// The node's configured name.
    pub name: String,
    /// The token that identifies the node's data directory.
    pub node: NodeToken,
    /// Whether the node is a member of Prophet, or is meant to become one.
    pub runs_prophet: bool,
    /// The state of the node's store, or `None` if the store is not running.
    pub store: Option<StoreHealthReport>,
    /// The addresses that the node cannot reach, each with the reason.
    pub unreachable_addresses: Vec<(String, String)>,
    /// The time until the node's TLS certificate expires: zero if it has expired, and `None` without TLS.
    pub certificate_expires_in: Option<Duration>,
    /// The conditions that the node reports about itself, each with an explanatory message.
    pub self_reported_conditions: Vec<(SelfReportedCondition, String)>,
    /// The addresses in `unreachable` at which a node is running, but with a new data directory whose store it has not
    /// registered yet.
    pub addresses_with_new_data_dir: Vec<String>,
}

crate::tagged_fields!(HealthReport {
    untagged: [name, node, runs_prophet, store, unreachable_addresses, certificate_expires_in, self_reported_conditions],
    1 => addresses_with_new_data_dir,
});

impl Default for HealthReport {
    fn default() -> HealthReport {
        HealthReport::with_default_fields()
    }
}

impl HealthReport {
    /// Returns the message of `note`, or `None` if the report does not contain that note.
    pub fn condition_message(&self, note: SelfReportedCondition) -> Option<&str> {
        self.self_reported_conditions.iter().find(|(own, _)| *own == note).map(|(_, text)| text.as_str())
    }
}

/// A condition that a node reports about itself. Released builds know only these variants, so add any new condition as
/// a tagged field of [`HealthReport`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SelfReportedCondition {
    /// Sent by a node of release 0.1.7 that rejects public addresses. This build ignores this condition.
    ProtectedMode,
    /// The node's data directory is not on persistent storage. The message gives the reason.
    DataDirNotPersistent,
    /// The node does not accept writes yet. The message gives the reason.
    NotAcceptingWritesYet,
    /// The node has received SIGTERM, and keeps serving only for `shutdown-delay`.
    ShuttingDown,
    /// The node failed its last strict readiness check, which passes only once the node has fully rejoined the cluster.
    /// The message gives the reason.
    NotRejoined,
    /// The node's last strict readiness check found that it is not even ready in the basic sense, which does not
    /// require it to have fully rejoined the cluster.
    NotReady,
    /// Some hosts in the node's `peers` setting belong to other clusters. The message lists them.
    PeersInOtherClusters,
    /// The node's configuration is probably a mistake. The message gives the remedy.
    LikelyMisconfiguration,
    /// The node has neither a host nor peers configured, so no other machine can join it.
    Standalone,
    /// Carries information instead of a problem: the message is the `host:port` of the node's HTTP API, to which the
    /// web consoles of other nodes link.
    ConsoleAddress,
    /// The node ignores other stores because their data directories may be stale copies or have left the cluster. The
    /// message lists the stores and the reasons.
    IgnoresOtherStores,
    /// The node is waiting for a restore from volume snapshots. The message gives the reason.
    RestorePending,
}

impl SelfReportedCondition {
    /// Pairs this condition with the message `text`, to form an entry for [`HealthReport::self_reported_conditions`].
    pub fn with_message(self, text: &str) -> (SelfReportedCondition, String) {
        (self, text.into())
    }
}

/// The store's part of a node's health report.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreHealthReport {
    /// The id of the store.
    pub id: StoreId,
    /// A current heartbeat for each shard that the store leads.
    pub led_shards: Vec<ShardHeartbeat>,
    /// The shards whose local replica has data but no contact with a leader, in ascending order.
    pub leaderless_shards: Vec<Shard>,
    /// The shards whose local replica is quarantined, in ascending order.
    pub quarantined_shards: Vec<ShardId>,
    /// The stores that share a shard with this store, each with whether messages from it are arriving.
    pub neighbour_reachability: Vec<(StoreId, bool)>,
    /// The disk space that is still available for client writes, in bytes.
    pub available_disk_bytes: Option<u64>,
}
