//! The last word of a node that stops, on a connection for requests.

use serde::{Deserialize, Serialize};

/// Names the last envelope that a stopping node has taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Goodbye {
    /// The number of that envelope.
    pub last_taken: u64,
}
