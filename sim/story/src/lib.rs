//! Stories, which run the state machines of MatrixKV step by step, and the checks that they share with the simulator.
//! This crate does not depend on the node, so a story rebuilds quickly after a change to the core.
//!
//! Programs should depend on the crate `matrixkv-sim`, which exports the items that stay stable across releases.

#![cfg_attr(not(feature = "stories"), allow(dead_code, unused_imports, reason = "the stories use the rest"))]

pub mod bugs;
pub mod check;
pub mod invariant;
pub mod panic;
pub mod show;
#[allow(missing_docs, reason = "serde prescribes its functions")]
pub mod span;
#[cfg(feature = "stories")]
pub mod story;

use matrixkv_checker::{history, linear};
