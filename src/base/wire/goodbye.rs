//! The last word of a node that stops, on a connection for requests.

use std::fmt;

/// Names the last envelope that a stopping node has taken. It travels as the text of a refusal, which must stay as it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Goodbye {
    /// The number of that envelope.
    pub last_taken: u64,
}

impl Goodbye {
    pub(super) const TEXT: &str = "it stops, and the last envelope that it took is ";
}

impl fmt::Display for Goodbye {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", Self::TEXT, self.last_taken)
    }
}
