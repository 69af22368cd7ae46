//! Planted bugs. A simulator that finds nothing proves nothing, so each [`Bug`] can be planted alone, and `matrixkv-sim
//! mutants` reports which seed finds it. Only builds with the feature `planted` can do so, such as the simulator's
//! tests. In all others [`planted!`](crate::planted!) expands to nothing.
//!
//! A reader of the product skips each such statement, since the code around it is the complete and correct rule:
//!
//! ```text
//! planted!(SweepNewer, return Some(u64::MAX));               // runs an expression or a block, which may leave early
//! planted!(AbsorbWithoutTime, let time = 0);                 // replaces a binding
//! planted!(FlushNoRemovals if new.is_none(), continue);      // does either only under a condition
//! planted!(FrozenWrites | FrozenAbsorbs, ...);               // belongs to several bugs
//! planted!(MergeKeepsNext, keep next = tail.next);           // saves a value for a later statement of the bug
//! ```
//!
//! `keep` also runs while its bug is not planted, so its expression must have no effect, and its name must be new.
//!
//! Plant a bug to show that a new check can fail, not for each condition. `sim/README.md` has the steps.

mod bugs;
#[cfg(feature = "planted")]
mod switch;

pub use self::{bugs::Bug, switch::*};

/// Whether this build can plant bugs.
pub const CAN_PLANT: bool = cfg!(feature = "planted");

/// The wrong logic of a planted bug, in one of [these forms](mod@crate::planted).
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
    /// This build cannot plant bugs.
    pub fn plant(bug: Option<super::Bug>) {
        assert!(bug.is_none(), "bugs are planted only in a build with --features planted");
    }

    /// This build cannot plant bugs.
    pub fn plant_from_environment() -> Result<(), String> {
        Ok(())
    }
}
