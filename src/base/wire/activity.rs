//! Reports on shard activity, which Prophet uses to decide on merges and load-based splits.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::types::{ShardId, StoreId};

/// A store's report on its request load and idle shards since its previous report.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreActivityReport {
    /// The reporting store.
    pub store: StoreId,
    /// The time since the previous report.
    pub measurement_period: Duration,
    /// The number of requests that the store received during `measurement_period`.
    pub request_count: u64,
    /// A random sample of the requested keys, each with its shard.
    pub sampled_keys: Vec<(ShardId, Bytes)>,
    /// Small shards led by the store that have not changed for `merge-after`, each with the version of its range.
    pub idle_shard_versions: Vec<(ShardId, u64)>,
}

impl StoreActivityReport {
    /// Maximum number of sampled keys in one report.
    pub const SAMPLES_MAX: usize = 128;
    /// Maximum number of idle shards in one report.
    pub const IDLE_SHARDS_MAX: usize = 1024;
}

/// Prophet's instruction to a shard's leader to split or merge the shard. It is ignored if the version of the shard's
/// range has changed in the meantime.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SplitOrMergeCommand {
    /// The shard to split or merge.
    pub shard: ShardId,
    /// The version of the shard's range on which Prophet based its decision.
    pub epoch_version: u64,
    /// The key at which to split the shard, or `None` to merge the shard into its left neighbour.
    pub split_key: Option<Bytes>,
}

/// A key that receives most of the requests of a shard whose load exceeds `split-load`. Splitting the shard cannot
/// spread that load.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HotKey {
    /// The hot key.
    pub key: Bytes,
    /// The shard that contains the key.
    pub shard: ShardId,
    /// Requests per second for the key, estimated from samples.
    pub per_second: u64,
}
