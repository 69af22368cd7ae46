//! The state machines of MatrixKV and their storage. They are plain values: time is an argument, and this crate has
//! no runtime and no network to call.
//!
//! Programs depend on the crate `matrixkv`, which exports the items that later releases keep.

pub mod data_dir_lifecycle;
pub mod engine;
pub mod fencing;
pub mod health;
pub mod migrate;
pub mod prophet;
pub mod raft;
pub mod restore;
pub mod shard;
pub mod store;

// A disk is all that the state machines see of the world.
pub use matrixkv_base::{
    config, disk as env, invariant, log, planted, probe, read_trace, stored, tagged, tagged_fields, text, threshold,
    types, wire,
};
