//! The verification of all stored data.

use serde::{Deserialize, Serialize};

/// An order to all nodes.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct Verify {
    /// Deletes the keys whose values are known to be damaged on all their replicas, instead of beginning a scrub.
    #[serde(default)]
    pub delete_lost: bool,
}

/// The state of the last verification.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct Verified {
    /// Each store in use.
    pub stores: Vec<VerifiedStore>,
    /// The comparison of the replicas' hashes; null while a store reads its data.
    pub replicas: Option<Compared>,
    /// Empty.
    pub error: String,
}

/// The progress and the damage of one store.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct VerifiedStore {
    /// The number of the store.
    pub store_id: u64,
    /// The name of its node.
    pub name: String,
    /// The state of its scrub.
    pub state: ScrubState,
    /// Bytes of keys and values that it has read.
    pub bytes_read: u64,
    /// Bytes of its keys and values when it began.
    pub bytes_total: u64,
    /// Damaged values that it has repaired since its node started.
    pub repaired: u64,
    /// Damaged values that it has not repaired yet.
    pub damaged: u64,
    /// Keys of those that no replica can read, 100 at most. Bytes other than printable ASCII are escaped.
    pub lost_keys: Vec<String>,
    /// The error that has shown that one of its files is damaged.
    pub damaged_file: Option<String>,
    /// Shards whose rows on this store do not add up to their hash. These replicas are replaced.
    pub miscounted: Vec<u64>,
}

/// The state of a store's scrub.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum ScrubState {
    /// The store does not answer.
    Silent,
    /// None has begun since its node started, or a damaged file has ended it.
    Idle,
    /// It reads its data.
    Reading,
    /// It has read all its data.
    Done,
}

/// The shards, by the hashes of their replicas.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct Compared {
    /// The number of shards whose replicas are equal.
    pub equal: usize,
    /// Shards with replicas that differ after the same entry.
    pub different: Vec<u64>,
    /// Shards with a replica that was not compared, because it lags too far, has no data, or its store does not answer.
    pub undecided: Vec<u64>,
}
