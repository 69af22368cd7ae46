//! A node's request counters, from which the console draws its charts.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::types::{Incarnation, StoreId};

/// Cumulative counters of the client requests that a node has served since it started. Rates are computed from the
/// difference between two readings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientRequestCounters {
    /// The id of the store on the node that reports these counters.
    pub store: StoreId,
    /// Identifies the node's current run. Counters and clock readings are comparable only within one run.
    pub incarnation: Incarnation,
    /// The node's monotonic clock at the time of the reading.
    pub monotonic_time: Duration,
    /// The total number of requests.
    pub requests: u64,
    /// A cumulative latency histogram: ascending bounds, each with the number of requests that took at most that long.
    pub latency_buckets: Vec<(Duration, u64)>,
}
