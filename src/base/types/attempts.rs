//! Enforces the rule for every retry loop: once the outcome of an attempt is unknown, it stays unknown.

/// Tracks whether any earlier attempt of a write may have taken effect. A rejected retry says nothing about earlier
/// attempts, so if one of them may have been applied, the write must never be reported as not done.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WriteAttemptHistory {
    may_have_happened: bool,
}

impl WriteAttemptHistory {
    /// Records a finished attempt, and whether its outcome is unknown. Later attempts never clear an unknown outcome.
    pub fn record_attempt(&mut self, is_unknown: bool) {
        self.may_have_happened |= is_unknown;
    }

    /// Returns whether any recorded attempt may have taken effect.
    pub fn may_have_happened(self) -> bool {
        self.may_have_happened
    }
}
