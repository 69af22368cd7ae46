//! The JSON types for recovering a cluster that has permanently lost nodes.

use serde::{Deserialize, Serialize};

use super::cluster::Range;

/// A preview of what would happen if some stores were declared permanently lost.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct Recovery {
    /// The stores that are not listed as lost, and have responded.
    pub left: Vec<NamedStore>,
    /// The stores that are not listed as lost, but have not responded. A recovery cannot begin without them.
    pub silent: Vec<NamedStore>,
    /// The stores that are listed as lost, but have responded. They cannot be declared lost while they run.
    pub running: Vec<NamedStore>,
    /// The stores that are listed as lost, and whose nodes have quarantined corrupt files. These files may contain
    /// writes that the recovery loses.
    #[serde(default)]
    pub files_aside: Vec<NamedStore>,
    /// The outcome for each key range, in ascending order. Together the ranges cover all keys.
    pub shards: Vec<Outlook>,
    /// The keys that may lose an acknowledged write although their shards keep a majority. Each is locked by a
    /// transaction whose commit is recorded in a shard without a majority. The keys are sorted, and escaped as in an
    /// export.
    #[serde(default)]
    pub locked_keys: Vec<String>,
    /// False if `locked-keys` may be incomplete, because a store was not searched fully or runs an older build.
    #[serde(default)]
    pub locked_keys_complete: bool,
    /// Whether a majority of Prophet's members remains without the stores that are listed as lost.
    pub prophet_keeps_majority: bool,
    /// The number of users that the remaining nodes know of.
    pub users: usize,
    /// The error message, which is empty on success.
    pub error: String,
}

/// A store with the name of its node.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct NamedStore {
    /// The id of the store.
    pub store_id: u64,
    /// The name of the store's node.
    pub name: String,
}

/// The outcome that a recovery would have for one key range.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct Outlook {
    /// The id of the range's shard; null if no node knows it.
    pub shard_id: Option<u64>,
    /// The key range to which this outcome applies.
    #[serde(flatten)]
    pub range: Range,
    /// What the recovery would do to the shard.
    pub fate: Fate,
    /// False if a replica is still catching up, so that the recovery may keep more data than `fate` says.
    #[serde(rename = "final")]
    pub is_final: bool,
}

/// What happens to a shard when the cluster is recovered without the lost stores.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum Fate {
    /// The shard keeps a majority. Only its keys in `locked-keys` may lose a write.
    Kept,
    /// The shard continues with the data of one replica, which may lack the latest writes.
    OneReplica,
    /// No remaining replica has the shard's rows, so the shard starts empty.
    Empty,
}

/// The nodes that are permanently lost.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Lost {
    /// The names of the permanently lost nodes.
    pub lost: Vec<String>,
    /// The ids of the lost nodes' stores. With these ids, a retry cannot affect the new stores that the nodes get if
    /// they return with empty data directories.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stores: Option<Vec<u64>>,
}
