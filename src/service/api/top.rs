//! The origin of a cluster's load.

use serde::{Deserialize, Serialize};

/// The requests of clients in the last 10 to 20 seconds, over all nodes.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct Top {
    /// The ten busiest users by requests and the ten by bytes, those with most requests first.
    pub users: Vec<Busy>,
    /// The addresses of clients, likewise.
    pub addresses: Vec<Busy>,
    /// Keys, likewise. A scan or a transaction counts for its first key.
    pub keys: Vec<Busy>,
    /// The latest requests that took longer than `limits.slow-request`, the latest first.
    pub slow_requests: Vec<SlowRequest>,
    /// The nodes whose requests are not counted, since they do not answer.
    pub missing_nodes: Vec<String>,
    /// Empty.
    pub error: String,
}

/// A user, an address or a key. Under load the figures come from a sample.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct Busy {
    /// Its first 128 bytes. Control characters and bytes that are no UTF-8 are escaped.
    pub name: String,
    /// Its requests.
    pub requests_per_second: f64,
    /// Their bytes of keys and values, in both directions.
    pub bytes_per_second: f64,
}

/// A slow request.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct SlowRequest {
    /// The node that took it.
    pub node: String,
    /// Its beginning, in milliseconds since 1970 by that node's clock.
    pub began_ms: u64,
    /// Its time.
    pub took_ms: u64,
    /// Its kind, as in the metrics.
    pub kind: String,
    /// Its outcome, as in the metrics.
    pub outcome: String,
    /// Its user; empty without users.
    pub user: String,
    /// The address of its client.
    pub address: String,
    /// Its first key, as the name of a busy one.
    pub key: String,
    /// Where its time went, in words.
    pub spent: String,
}
