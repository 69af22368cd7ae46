//! The origin of a node's load, and its slow requests.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::types::{ShardId, StoreId};

/// The requests of clients that a node has answered lately.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Top {
    /// The time over which they were counted.
    pub window: Duration,
    /// The busiest users, addresses and keys, by requests and by bytes.
    pub busiest: [Vec<Busy>; 3],
    /// The latest first.
    pub slow: Vec<SlowRequest>,
}

/// The shards that a node's clients have used lately.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardLoad {
    /// The time over which the requests were counted.
    pub window: Duration,
    /// The requests whose first key is in each shard, about.
    pub requests: Vec<(ShardId, u64)>,
}

/// A user, an address or a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Busy {
    /// Its name.
    pub name: Bytes,
    /// Its requests, about.
    pub requests: u64,
    /// Their bytes of keys and values, in both directions.
    pub bytes: u64,
}

/// A request that took longer than `limits.slow-request`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlowRequest {
    /// Numbers those of a node.
    pub id: u64,
    /// Its beginning, since 1970.
    pub began: Duration,
    /// Its time.
    pub took: Duration,
    /// As in the metrics.
    pub kind: String,
    /// Likewise.
    pub outcome: String,
    /// The name of its user; empty without users.
    pub user: String,
    /// The host of its client.
    pub address: String,
    /// Its first key, or the beginning of that.
    pub key: Bytes,
    /// The way of its request to the shard of that key, if that was slow.
    pub tries: Option<SlowTries>,
}

/// The parts of the time of a request to one shard.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlowTries {
    /// It waited behind other costly requests of its node.
    pub queued: Duration,
    /// The tries before the last one, and their time with the pauses.
    pub earlier: (u32, Duration),
    /// The reason why the try before was not the last.
    pub why: String,
    /// The store of the last try, and the time for which its answer was awaited.
    pub last: (StoreId, Duration),
}
