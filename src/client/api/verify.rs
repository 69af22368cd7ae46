//! The JSON types for scrubbing all stored data and comparing replicas.

use serde::{Deserialize, Serialize};

/// A request for all nodes to verify their data.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct Verify {
    /// Deletes the keys whose values are known to be corrupt on all their replicas, instead of beginning a scrub.
    #[serde(default)]
    pub delete_lost: bool,
}

/// The progress and the findings of the latest check of the stored data for corruption.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct Verified {
    /// The state of each store in use.
    pub stores: Vec<VerifiedStore>,
    /// The comparison of the replicas' hashes; null while any store is still reading its data.
    pub replicas: Option<Compared>,
    /// The error message, which is empty on success.
    pub error: String,
}

/// The progress of one store's scrub, and the corruption found so far.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct VerifiedStore {
    /// The id of the store.
    pub store_id: u64,
    /// The name of the store's node.
    pub name: String,
    /// The state of the store's scrub.
    pub state: ScrubState,
    /// The bytes of keys and values that the scrub has read so far.
    pub bytes_read: u64,
    /// The bytes of keys and values in the store when the scrub began.
    pub bytes_total: u64,
    /// The number of corrupt values that the store has repaired since its node started.
    pub repaired: u64,
    /// The number of corrupt values that the store has not repaired yet.
    pub damaged: u64,
    /// Up to 100 keys whose values are corrupt on all replicas. Bytes other than printable ASCII are escaped.
    pub lost_keys: Vec<String>,
    /// The error that revealed a corrupt file on the store; null if there is none.
    pub damaged_file: Option<String>,
    /// The ids of the shards whose rows on this store do not match the replica's hash. These replicas are replaced.
    pub miscounted: Vec<u64>,
}

/// The state of a store's scrub.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum ScrubState {
    /// The store does not respond.
    Silent,
    /// No scrub has begun since the node started, or a corrupt file has aborted it.
    Idle,
    /// The store is reading its data.
    Reading,
    /// The store has read all its data.
    Done,
}

/// The result of comparing the hashes of each shard's replicas.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct Compared {
    /// The number of shards whose replicas are equal.
    pub equal: usize,
    /// The ids of the shards whose replicas differ after applying the same log entry.
    pub different: Vec<u64>,
    /// The ids of the shards with a replica that was not compared, because it lags too far or has no data, or its store
    /// does not respond.
    pub undecided: Vec<u64>,
}
