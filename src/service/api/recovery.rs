//! The recovery of a cluster that has lost nodes for good.

use serde::{Deserialize, Serialize};

use super::cluster::Range;

/// The result that giving up some stores would have.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct Recovery {
    /// The stores that are left and have answered.
    pub left: Vec<NamedStore>,
    /// The stores that are neither named as lost nor have answered. No recovery begins without them.
    pub silent: Vec<NamedStore>,
    /// The stores that are named as lost and have answered. They cannot be given up.
    pub running: Vec<NamedStore>,
    /// The stores that are named as lost, and whose nodes have set files aside as damaged. These files may have writes
    /// that the recovery loses.
    #[serde(default)]
    pub files_aside: Vec<NamedStore>,
    /// All keys, ascending.
    pub shards: Vec<Outlook>,
    /// The keys of shards with a majority that may lose an acknowledged write: each is locked by a transaction whose commit
    /// is recorded in a shard without a majority. Ascending, with the escapes of an export.
    #[serde(default)]
    pub locked_keys: Vec<String>,
    /// False if `locked-keys` may lack some keys, because a store was not searched to its end, or runs an older build.
    #[serde(default)]
    pub locked_keys_complete: bool,
    /// Whether most members of Prophet are left.
    pub prophet_keeps_majority: bool,
    /// The number of users that the nodes know.
    pub users: usize,
    /// Empty.
    pub error: String,
}

/// A store with the name of its node.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct NamedStore {
    /// The number of the store.
    pub store_id: u64,
    /// The name of its node.
    pub name: String,
}

/// The future of a range of keys.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct Outlook {
    /// The number of their shard; null if no node knows it.
    pub shard_id: Option<u64>,
    /// The keys.
    #[serde(flatten)]
    pub range: Range,
    /// The future of the shard.
    pub fate: Fate,
    /// False if the fate may get better while a replica catches up.
    #[serde(rename = "final")]
    pub is_final: bool,
}

/// The future of a shard without the lost stores.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum Fate {
    /// It keeps a majority. Only its `locked-keys` may lose a write.
    Kept,
    /// It goes on with the data of one replica.
    OneReplica,
    /// No replica has its rows.
    Empty,
}

/// The nodes that are lost for good.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Lost {
    /// The names of the nodes.
    pub lost: Vec<String>,
    /// The numbers of their stores. With them a retry is safe after these nodes have returned with empty folders.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stores: Option<Vec<u64>>,
}
