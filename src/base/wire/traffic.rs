//! The counts of a node's requests, from which the console draws its charts.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::types::{Incarnation, StoreId};

/// The requests of clients that a node has answered since its start. Rates follow from the difference of two of these.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Traffic {
    /// The node's store.
    pub store: StoreId,
    /// Counts and clock are comparable within one incarnation only.
    pub incarnation: Incarnation,
    /// The node's monotonic clock when it counted.
    pub clock: Duration,
    /// The number of all requests.
    pub requests: u64,
    /// Ascending times, each with the number of requests that took at most that long.
    pub within: Vec<(Duration, u64)>,
}
