//! The JSON types for monitoring and finishing a cluster upgrade.

use serde::{Deserialize, Serialize};

/// An administrator's command that controls a rolling upgrade of the cluster.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(tag = "command", rename_all = "kebab-case", deny_unknown_fields)]
pub enum UpgradeCommand {
    /// Finalizes a rolling upgrade that `hold-upgrade` has kept reversible. No node can be rolled back after that.
    Finish {},
}

/// The versions of a cluster and of its nodes.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct Upgrade {
    /// The version of the cluster, as far as the responding node knows it.
    pub cluster_version: u16,
    /// The newest cluster version that any node's build supports.
    pub newest_version: u16,
    /// Whether an administrator has told the nodes to finish the upgrade.
    pub finishing: bool,
    /// The node of each store in use, as of its last heartbeat.
    pub nodes: Vec<UpgradedNode>,
    /// The error message, which is empty on success.
    pub error: String,
}

/// A node's state in an upgrade: the cluster versions of its build and of its data directory.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct UpgradedNode {
    /// The id of the node's store.
    pub store_id: u64,
    /// The name of the node.
    pub name: String,
    /// The newest cluster version that the node's build supports.
    pub build: u16,
    /// The cluster version that a build must support to open the node's data directory.
    pub folder: u16,
    /// Whether the node has `hold-upgrade` set, which keeps the upgrade from being finalized so that a rollback stays
    /// possible.
    pub holds: bool,
}
