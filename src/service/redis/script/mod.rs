//! Lua scripts. The node that is asked evaluates a script while the declared keys are locked, so no replica ever runs a
//! script.
//!
//! Invariants:
//! - each script gets a new Lua state, on a thread outside of the runtime (by construction);
//! - a script reaches nothing but its arguments and its declared keys (test `the_replies_are_those_of_the_list`);
//! - a script that passes a limit ends, whatever it catches, and its transaction changes nothing
//!   (test `a_script_ends_at_its_limits_and_leaves_nothing`).

mod budget;
mod cache;
mod convert;
mod json;
mod pattern;
mod sandbox;

pub(super) use cache::{Call, Scripts};
pub(super) use sandbox::run;
