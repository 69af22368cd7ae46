//! The keyspaces of etcd's API.

use serde::{Deserialize, Serialize};

/// The keyspaces of etcd's API.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Keyspaces {
    /// Ascending by name.
    pub keyspaces: Vec<Keyspace>,
    /// Empty.
    pub error: String,
}

/// A keyspace. Its sizes and leases are measured when they are asked for, so those of a large one may be minutes old.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct Keyspace {
    /// The name of its user, or `default`.
    pub name: String,
    /// Its last revision.
    pub revision: i64,
    /// Earlier revisions cannot be read.
    pub compacted: i64,
    /// The bytes of its keys and their present values, in one replica; `null` until they are measured.
    pub key_bytes: Option<u64>,
    /// The bytes that a compaction to the last revision would free, likewise.
    pub history_bytes: Option<u64>,
    /// The number of its leases, likewise.
    pub leases: Option<u64>,
    /// Its watchers on the nodes that answer.
    pub watchers: u64,
    /// The revisions that are only in its log so far. Writes wait if too many gather.
    pub lag: i64,
    /// The node that has ordered its writes last; `null` if there is none.
    pub sequencer: Option<String>,
}

impl Keyspace {
    /// Stands for the empty name of the keyspace that is used without users. No user can have this name.
    pub const DEFAULT: &str = "default";
}
