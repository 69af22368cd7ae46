//! Reports on where a node's load comes from, and on its slow requests.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::types::{ShardId, StoreId};

/// A summary of the client requests that a node has served recently: the busiest sources, and the slow requests.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TopUsageReport {
    /// The period over which the requests were counted.
    pub measurement_period: Duration,
    /// Three lists, of the busiest users, client addresses and keys. Each has the top entries by requests and by bytes.
    pub busiest_users_addresses_keys: [Vec<TopEntry>; 3],
    /// The recent slow requests, newest first.
    pub slow_requests: Vec<SlowRequest>,
}

/// The number of recent client requests on a node, by shard.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardLoad {
    /// The period over which the requests were counted.
    pub measurement_period: Duration,
    /// The approximate number of requests for each shard. A request counts for the shard of its first key.
    pub requests_by_shard: Vec<(ShardId, u64)>,
}

/// The load caused by one user, client address or key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TopEntry {
    /// The user name, client address or key.
    pub name: Bytes,
    /// The approximate number of requests.
    pub request_count: u64,
    /// The size of the keys and values in those requests and their responses, in bytes.
    pub transferred_bytes: u64,
}

/// A request that took longer than `limits.slow-request`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlowRequest {
    /// The sequence number of this entry among the node's slow requests.
    pub id: u64,
    /// The start time of the request, since the Unix epoch.
    pub started_at: Duration,
    /// The duration of the request.
    pub took: Duration,
    /// The kind of request, as labelled in the metrics.
    pub kind: String,
    /// The outcome of the request, as labelled in the metrics.
    pub outcome: String,
    /// The name of the requesting user, or empty if the cluster has no users.
    pub user: String,
    /// The client's host.
    pub address: String,
    /// The first key of the request, possibly truncated.
    pub key: Bytes,
    /// A breakdown of the time that the request spent on the shard that contains `key`. `None` unless the access to
    /// that shard was slow.
    pub attempt_breakdown: Option<SlowAttempts>,
}

/// A breakdown of the time that a slow request spent on its attempts to reach one shard.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlowAttempts {
    /// The time spent queued behind other expensive requests on the same node.
    pub queue_time: Duration,
    /// The number of attempts before the last one, and their total duration including backoff.
    pub earlier_attempts: (u32, Duration),
    /// The error that caused the last retry.
    pub retry_reason: String,
    /// The store that received the last attempt, and the time spent waiting for its response.
    pub last_attempt: (StoreId, Duration),
}
