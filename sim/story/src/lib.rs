//! Stories, which run the state machines of MatrixKV step by step, and the checks that they share with the simulator.
//! This crate needs no node, so a story runs soon after an edit of the core.
//!
//! Programs depend on the crate `matrixkv-sim`, which exports the items that later releases keep.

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
