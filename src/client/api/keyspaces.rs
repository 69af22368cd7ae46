//! The keyspaces of etcd's API.

use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error as _};

/// The maximum number of leases in a [`KeyspaceRead`], and of changes in a [`KeyspaceWrite`].
pub const ITEMS_MAX: usize = 1000;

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

/// Any bytes, in base64.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Base64(#[cfg_attr(test, schemars(with = "String"))] pub Bytes);

impl Serialize for Base64 {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&BASE64_STANDARD.encode(&self.0))
    }
}

impl<'de> Deserialize<'de> for Base64 {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Base64, D::Error> {
        let bytes = BASE64_STANDARD.decode(String::deserialize(deserializer)?);
        Ok(Base64(bytes.map_err(|_| D::Error::custom("expected base64"))?.into()))
    }
}

/// A request for the first keys of a range in an etcd keyspace.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct KeyspaceRead {
    /// The name of the user who owns the keyspace, or `default`.
    pub keyspace: String,
    /// The first key of the range.
    pub start: Base64,
    /// The exclusive end of the range; empty if the range has no upper bound.
    pub end: Base64,
    /// The ids of up to 1,000 leases to look up.
    pub leases: Vec<i64>,
}

/// The first keys of a range in an etcd keyspace, at its latest revision.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct KeyspacePage {
    /// The id of the keyspace's history. It changes when the keyspace is replaced or deleted.
    pub generation: u64,
    /// The revision at which the keys were read.
    pub revision: i64,
    /// The keys, in ascending order.
    pub keys: Vec<KeyspaceKey>,
    /// The start of the next page; `null` at the end of the range.
    pub next: Option<Base64>,
    /// Those of the requested leases that exist.
    pub leases: Vec<i64>,
    /// The maximum size of a write, in bytes. A change counts with its key, its value, and up to 32 more bytes.
    pub write_bytes_max: usize,
    /// The error message, which is empty on success.
    pub error: String,
}

/// A key of an etcd keyspace.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct KeyspaceKey {
    /// The key.
    pub key: Base64,
    /// The value.
    pub value: Base64,
    /// The id of the key's lease, or 0.
    pub lease: i64,
    /// The revision of the key's last write.
    pub mod_revision: i64,
}

/// Changes to an etcd keyspace that are based on an earlier read. They take effect in one revision.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct KeyspaceWrite {
    /// The name of the user who owns the keyspace, or `default`.
    pub keyspace: String,
    /// The `generation` that the read has returned.
    pub generation: u64,
    /// The `revision` that the read has returned. A key that was written or deleted after it is skipped.
    pub revision: i64,
    /// Up to 1,000 changes, in ascending order of their keys.
    pub changes: Vec<KeyspaceChange>,
}

/// A put or a deletion of one key in an etcd keyspace.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct KeyspaceChange {
    /// The key.
    pub key: Base64,
    /// The new value; `null` deletes the key.
    #[serde(deserialize_with = "Option::deserialize")]
    pub value: Option<Base64>,
    /// The id of the lease to which a put attaches the key, or 0.
    pub lease: i64,
}

/// The outcome of changes to an etcd keyspace.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct KeyspaceWritten {
    /// Whether the request changed nothing because its read is out of date: the revision is compacted, the generation
    /// has changed, or a lease has ended.
    pub stale: bool,
    /// The keys that were skipped, and now differ from what the request asks for.
    pub skipped: Vec<Base64>,
    /// The error message, which is empty on success.
    pub error: String,
}
