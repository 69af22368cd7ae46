//! The restore of a whole cluster from snapshots of its volumes.

use serde::{Deserialize, Serialize};

use super::{cluster::Range, recovery::NamedStore};

/// A node's part in a restore from snapshots.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct Restored {
    /// The name of the restore for which the node waits, or else of its last one; empty if there is none.
    pub name: String,
    /// The state of that restore.
    pub state: RestoreState,
    /// The stores for which the node waits.
    pub missing: Vec<NamedStore>,
    /// The stores without which the cluster goes on.
    pub given_up: Vec<NamedStore>,
    /// The keys that may lack writes from before the oldest snapshot. They are known when no store is missing.
    pub losses: Vec<LostKeys>,
    /// The reason why the node waits, or why this start has restored nothing, with the remedy; otherwise empty.
    pub why: String,
}

/// The state of a restore from snapshots.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum RestoreState {
    /// The node's data folder has taken part in none.
    #[default]
    None,
    /// The node waits, and has changed no data.
    Waiting,
    /// Each shard continues from its latest log, or has done so.
    Decided,
}

/// Keys of which the folders lack most replicas.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct LostKeys {
    /// The keys.
    pub range: Range,
    /// Whether no folder has them, so that they begin empty.
    pub is_empty: bool,
}

/// The decisions for which a restore waits.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct ConfirmRestore {
    /// The value of `restored`.
    pub name: String,
    /// Missing stores that are given up for good, by the names of their nodes or by their numbers.
    #[serde(default)]
    pub without: Vec<String>,
    /// Whether the restore goes on in spite of its losses.
    #[serde(default)]
    pub accept_loss: bool,
}
