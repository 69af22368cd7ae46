//! Planted bugs, which prove that the simulator's checks can fail. Each [`Bug`] can be enabled individually, and
//! `matrixkv-sim mutants` reports which seed detects it. This requires the feature `planted`, which the simulator's
//! tests enable. In all other builds, [`planted!`](crate::planted!) expands to nothing.
//!
//! When reading production code, skip these statements: the code around them is complete and correct on its own.
//!
//! ```text
//! planted!(RemoveNeededVoter, return false);                        // runs code, which may return early
//! planted!(SaveAddressesLate, let is_agreed = true);                // replaces a binding
//! planted!(ReadWithoutQuorum if self.is_leader(), return false);    // does either only under a condition
//! planted!(RemoveNeededVoter | RemoveHealthyVoter, ...);            // belongs to several bugs
//! planted!(NumberResponsesByCompletion, keep count = parts.len());  // saves a value for a later `planted!`
//! ```
//!
//! `keep` runs even while its bug is disabled, so its expression must have no side effects, and its name must not
//! shadow another binding.
//!
//! Plant a bug to show that a new check can fail, not for every condition. `sim/README.md` lists the steps.

mod bugs;
#[cfg(feature = "planted")]
mod switch;

pub use self::{bugs::Bug, switch::*};

/// The error for an unknown bug name in the environment variable `MATRIXKV_PLANT`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("MATRIXKV_PLANT: there is no bug {0:?}")]
pub struct UnknownBugError(pub String);

/// Whether this build can plant bugs.
pub const CAN_PLANT_BUGS: bool = cfg!(feature = "planted");

/// Runs deliberately wrong code if the given bug is planted. See [the module](mod@crate::planted) for the syntax.
#[cfg(feature = "planted")]
#[macro_export]
macro_rules! planted {
    (@strikes $($bug:ident)|+ $(if $guard:expr)?) => {
        ($($crate::planted::is_planted($crate::planted::Bug::$bug))||+) $(&& $guard)?
    };
    ($($bug:ident)|+, keep $name:ident = $value:expr) => {
        let $name = $value;
    };
    ($($bug:ident)|+ $(if $guard:expr)?, let $name:ident = $wrong:expr) => {
        let $name = if $crate::planted!(@strikes $($bug)|+ $(if $guard)?) { $wrong } else { $name };
    };
    ($($bug:ident)|+ $(if $guard:expr)?, $wrong:expr) => {
        if $crate::planted!(@strikes $($bug)|+ $(if $guard)?) {
            $wrong;
        }
    };
}

/// Expands to nothing, since this build cannot [plant bugs](mod@crate::planted).
#[cfg(not(feature = "planted"))]
#[macro_export]
macro_rules! planted {
    ($($ignored:tt)*) => {};
}

#[cfg(not(feature = "planted"))]
mod switch {
    /// Panics if `bug` is set, since this build lacks the feature `planted`.
    pub fn plant(bug: Option<super::Bug>) {
        assert!(bug.is_none(), "bugs are planted only in a build with --features planted");
    }

    /// Does nothing, since this build lacks the feature `planted`.
    pub fn plant_from_environment() -> Result<(), super::UnknownBugError> {
        Ok(())
    }
}
