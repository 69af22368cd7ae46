//! The limits of a check.

use std::time::Instant;

/// How much work may go into one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Budget {
    /// Placements of an operation. Cutting down a violation may take as many again.
    pub steps: u64,
    /// Configurations remembered, at about forty bytes each.
    pub configurations: usize,
    /// Bytes of content held, which matters only with appends.
    pub text_bytes: usize,
    /// When to give up whatever is left. Then the verdict depends on the machine.
    pub until: Option<Instant>,
}

impl Default for Budget {
    fn default() -> Self {
        Self { steps: 10_000_000, configurations: 4_000_000, text_bytes: 256 << 20, until: None }
    }
}

/// The limit that was reached before a key was decided.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Spent {
    /// [`Budget::steps`].
    Steps(u64),
    /// [`Budget::configurations`].
    Configurations(usize),
    /// [`Budget::text_bytes`].
    TextBytes(usize),
    /// [`Budget::until`].
    Time,
}
