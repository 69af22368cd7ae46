//! The progress of an upgrade.

use serde::{Deserialize, Serialize};

/// A command for an upgrade.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(tag = "command", rename_all = "kebab-case", deny_unknown_fields)]
pub enum UpgradeCommand {
    /// Ends the hold of all nodes. No node can be rolled back after that.
    Finish {},
}

/// The versions of a cluster and of its nodes.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct Upgrade {
    /// The version of the cluster, as far as the asked node knows it.
    pub cluster_version: u16,
    /// The newest version that any node's build knows.
    pub newest_version: u16,
    /// Whether an administrator has told the nodes to finish the upgrade.
    pub finishing: bool,
    /// Each store in use, by its last heartbeat.
    pub nodes: Vec<UpgradedNode>,
    /// Empty.
    pub error: String,
}

/// The versions of a node.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct UpgradedNode {
    /// The number of its store.
    pub store_id: u64,
    /// Its name.
    pub name: String,
    /// The newest version that its build knows.
    pub build: u16,
    /// The version that a build must know to open its data folder.
    pub folder: u16,
    /// Whether it holds the upgrade open.
    pub holds: bool,
}
