//! The final message that a stopping node sends on a request connection.

use serde::{Deserialize, Serialize};

/// Identifies the last envelope that a stopping node accepted, so that the peer knows that later requests had no
/// effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShutdownNotice {
    /// The sequence number of the last message that the stopping node accepted on this connection.
    pub last_accepted_seq: u64,
}
