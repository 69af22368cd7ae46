//! The JSON types for restoring a whole cluster from volume snapshots.

use serde::{Deserialize, Serialize};

use super::{cluster::Range, recovery::NamedStore};

/// A node's view of a restore from volume snapshots.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct Restored {
    /// The name of the restore for which the node waits, or else of its last one; empty if there is none.
    pub name: String,
    /// The state of the restore in `name`.
    pub state: RestoreState,
    /// The stores for which the node waits.
    pub missing: Vec<NamedStore>,
    /// The stores that were given up. The cluster continues without them.
    pub given_up: Vec<NamedStore>,
    /// The key ranges that may lack writes from before the oldest snapshot. The list is known only when no store is
    /// missing.
    pub losses: Vec<LostKeys>,
    /// The reason why the node waits, or why this start has restored nothing, with the remedy; otherwise empty.
    pub why: String,
}

/// The state of a restore from snapshots.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum RestoreState {
    /// The node's data folder has not taken part in any restore.
    #[default]
    None,
    /// The node is waiting for the restore to be decided, and has changed no data.
    Waiting,
    /// The restore is decided: each shard continues from the most recent of its logs, or has already done so.
    Decided,
}

/// A key range for which the restored data folders lack a majority of the replicas.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct LostKeys {
    /// The key range.
    pub range: Range,
    /// Whether no data folder has a replica of the range, so that it starts empty.
    pub is_empty: bool,
}

/// An administrator's decisions that let a waiting restore continue.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct ConfirmRestore {
    /// The name of the restore, as in the configuration key `restored`.
    pub name: String,
    /// The missing stores to give up permanently, by node name or store id.
    #[serde(default)]
    pub without: Vec<String>,
    /// Whether to continue the restore despite its losses.
    #[serde(default)]
    pub accept_loss: bool,
}
