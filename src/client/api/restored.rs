//! The JSON types for restoring a whole cluster from volume snapshots.

use serde::{Deserialize, Serialize};

use super::{cluster::Range, recovery::NamedStore};

/// The state of a restore from volume snapshots, as one node sees it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct Restored {
    /// The name of the restore that the node is waiting to complete, or else of its last restore; empty if there is
    /// none.
    pub name: String,
    /// The state of the restore that the field `name` identifies.
    pub state: RestoreState,
    /// The stores that have not joined the restore yet, and for which the node waits.
    pub missing: Vec<NamedStore>,
    /// The stores that were declared permanently lost. The cluster continues without them.
    pub given_up: Vec<NamedStore>,
    /// The key ranges that may have lost writes, even ones made before the oldest volume snapshot was taken. The list
    /// is known only when no store is missing.
    pub losses: Vec<LostKeys>,
    /// The reason why the node is waiting, or why it restored nothing when it last started, with the remedy; otherwise
    /// empty.
    pub why: String,
}

/// The state of a node's restore from volume snapshots.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum RestoreState {
    /// The node's data directory has not taken part in any restore.
    #[default]
    None,
    /// The node is waiting for other stores or for an administrator's confirmation, and has changed no data.
    Waiting,
    /// The nodes have agreed on how to restore, and the restore is in progress or complete. Each shard continues from
    /// the most recent raft log among its replicas.
    Decided,
}

/// A key range for which the restored data directories lack a majority of the replicas.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct LostKeys {
    /// The key range that lacks a majority of its replicas.
    pub range: Range,
    /// Whether no restored data directory has a replica of the range, so that it starts empty.
    pub is_empty: bool,
}

/// An administrator's decisions that let a waiting restore continue.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct ConfirmRestore {
    /// The name of the restore, as in the configuration key `restored`.
    pub name: String,
    /// The missing stores to declare permanently lost, by node name or store id.
    #[serde(default)]
    pub without: Vec<String>,
    /// Whether to continue the restore even though some key ranges may lose writes.
    #[serde(default)]
    pub accept_loss: bool,
}
