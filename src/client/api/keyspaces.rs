//! The keyspaces of etcd's API.

use serde::{Deserialize, Serialize};

/// The keyspaces of etcd's API.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Keyspaces {
    /// The keyspaces, sorted by name.
    pub keyspaces: Vec<Keyspace>,
    /// The error message, which is empty on success.
    pub error: String,
}

/// A keyspace of etcd's API. Its sizes and leases are measured on demand, so the figures of a large keyspace may be
/// minutes old.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct Keyspace {
    /// The name of the user who owns the keyspace, or `default`.
    pub name: String,
    /// The latest revision of the keyspace.
    pub revision: i64,
    /// The revision of the last compaction. Earlier revisions cannot be read.
    pub compacted: i64,
    /// The size of the keys and their current values in one replica, in bytes; `null` until it is measured.
    pub key_bytes: Option<u64>,
    /// The bytes that a compaction to the latest revision would free; `null` until they are measured.
    pub history_bytes: Option<u64>,
    /// The number of leases; `null` until it is measured.
    pub leases: Option<u64>,
    /// The number of watchers, summed over the nodes that respond.
    pub watchers: u64,
    /// The number of revisions that are committed to the keyspace's write log, but not yet applied to its keys. Writes
    /// wait if too many accumulate.
    pub lag: i64,
    /// The node that most recently acted as the keyspace's sequencer, which orders its writes and assigns their
    /// revisions; `null` if there is none.
    pub sequencer: Option<String>,
}

impl Keyspace {
    /// The display name of the etcd keyspace that clients use when the cluster has no users. Its internal name is
    /// empty. No user can have this name.
    pub const DEFAULT: &str = "default";
}
