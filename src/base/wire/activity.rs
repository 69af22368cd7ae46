//! The use of shards, from which Prophet decides on merges and on splits by load.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::types::{ShardId, StoreId};

/// A store's report on the time since its last one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Activity {
    /// The store.
    pub store: StoreId,
    /// That time.
    pub window: Duration,
    /// The requests that it has taken meanwhile.
    pub requests: u64,
    /// The keys of some of them, drawn by chance, with their shards.
    pub samples: Vec<(ShardId, Bytes)>,
    /// Small shards that it leads and that have not changed for `merge-after`, with the versions of their ranges.
    pub idle: Vec<(ShardId, u64)>,
}

impl Activity {
    /// Samples in one report.
    pub const SAMPLES_MAX: usize = 128;
    /// Idle shards in one report.
    pub const IDLE_MAX: usize = 1024;
}

/// An order to the leader of a shard. It is void if the version of the shard's range has changed since.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BoundaryOrder {
    /// The shard.
    pub shard: ShardId,
    /// The version that it was decided on.
    pub version: u64,
    /// The key at which the shard is to be split. Without one it is merged into its left neighbour.
    pub split_key: Option<Bytes>,
}

/// A key that gets most requests of a shard over `split-load`. No split can spread them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HotKey {
    /// The key.
    pub key: Bytes,
    /// Its shard.
    pub shard: ShardId,
    /// Its requests in a second, estimated from samples.
    pub per_second: u64,
}
