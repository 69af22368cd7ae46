//! Lua scripts. The node that receives a script evaluates it while its declared keys are locked, so replicas never
//! execute scripts.
//!
//! Invariants:
//! - each script runs in a new Lua state, on a thread outside the async runtime (by construction);
//! - a script can access only its arguments and its declared keys (test `the_replies_are_those_of_the_list`);
//! - a script that exceeds a limit is terminated, even if it catches errors, and its transaction changes nothing (test
//!   `a_script_ends_at_its_limits_and_leaves_nothing`).

mod budget;
mod cache;
mod convert;
mod json;
mod pattern;
mod sandbox;

pub(super) use cache::{ScriptCall, Scripts};
pub(super) use sandbox::run;
