//! The rule for every retry loop: once an outcome is unknown, it stays unknown.

/// The earlier tries of a write. The refusal of a retry says nothing about them, so if one may have happened, the
/// write must never be reported as not done.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Attempts {
    may_have_happened: bool,
}

impl Attempts {
    /// A try has ended, with an unknown outcome or not. No later try takes an unknown one back.
    pub fn note(&mut self, is_unknown: bool) {
        self.may_have_happened |= is_unknown;
    }

    /// Whether any of them may have taken effect.
    pub fn may_have_happened(self) -> bool {
        self.may_have_happened
    }
}
