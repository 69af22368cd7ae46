//! The JSON types that show where a cluster's load comes from.

use serde::{Deserialize, Serialize};

/// Statistics on the client requests of the last 10 to 20 seconds, across all nodes.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct Top {
    /// The ten busiest users by requests and the ten by bytes, sorted by descending request rate.
    pub users: Vec<Busy>,
    /// The busiest client addresses, selected and sorted like `users`.
    pub addresses: Vec<Busy>,
    /// The busiest keys, selected and sorted like `users`. A scan or a transaction is attributed to its first key.
    pub keys: Vec<Busy>,
    /// The latest requests that took longer than `limits.slow-request`, the latest first.
    pub slow_requests: Vec<SlowRequest>,
    /// The nodes that did not respond, so that their requests are not counted.
    pub missing_nodes: Vec<String>,
    /// The error message, which is empty on success.
    pub error: String,
}

/// The load of one user, address or key. Under heavy load the figures are estimated from a sample.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct Busy {
    /// The first 128 bytes of the user name, address or key. Control characters and bytes that are not UTF-8 are
    /// escaped.
    pub name: String,
    /// The number of requests per second.
    pub requests_per_second: f64,
    /// The bytes of keys and values per second, in both directions.
    pub bytes_per_second: f64,
}

/// A slow request.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct SlowRequest {
    /// The node that received the request.
    pub node: String,
    /// The Unix time in milliseconds at which the request began, by the clock of the node that received it.
    pub began_ms: u64,
    /// The duration of the request, in milliseconds.
    pub took_ms: u64,
    /// The kind of the request, as in the metrics.
    pub kind: String,
    /// The outcome of the request, as in the metrics.
    pub outcome: String,
    /// The user who sent the request; empty in a cluster without users.
    pub user: String,
    /// The address of the client.
    pub address: String,
    /// The first key of the request, shortened and escaped like the `name` of a busy key.
    pub key: String,
    /// A description of where the request spent its time.
    pub spent: String,
}
