//! Resource limits for a check.

use std::time::Instant;

/// The maximum work to spend on one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Budget {
    /// How many times the search may place an operation. Minimising a violation may take as many steps again.
    pub steps: u64,
    /// How many visited configurations the search may remember, at about forty bytes each.
    pub configurations: usize,
    /// How many bytes of register values the search may hold. This matters only with appends.
    pub text_bytes: usize,
    /// A deadline, which applies even if other budget remains. Setting it makes the verdict depend on the machine's
    /// speed.
    pub until: Option<Instant>,
}

impl Default for Budget {
    fn default() -> Self {
        Self { steps: 10_000_000, configurations: 4_000_000, text_bytes: 256 << 20, until: None }
    }
}

impl Budget {
    /// Returns the first limit that a search has reached with this much work and memory, as an error.
    pub(crate) fn check(&self, steps: u64, configurations: usize, text_bytes: usize) -> Result<(), Spent> {
        match self.until {
            _ if steps >= self.steps => Err(Spent::Steps(self.steps)),
            _ if configurations >= self.configurations => Err(Spent::Configurations(self.configurations)),
            _ if text_bytes > self.text_bytes => Err(Spent::TextBytes(self.text_bytes)),
            Some(until) if Instant::now() >= until => Err(Spent::Time),
            _ => Ok(()),
        }
    }
}

/// The limit that was reached before a key was decided.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::Display)]
pub enum Spent {
    /// [`Budget::steps`].
    #[strum(to_string = "search steps ({0})")]
    Steps(u64),
    /// [`Budget::configurations`].
    #[strum(to_string = "remembered configurations ({0})")]
    Configurations(usize),
    /// [`Budget::text_bytes`].
    #[strum(to_string = "bytes of content ({0})")]
    TextBytes(usize),
    /// [`Budget::until`].
    #[strum(to_string = "time")]
    Time,
}
