//! The state machines of MatrixKV and their storage. They are plain values: time is an argument, and this crate has
//! no runtime and no network to call.
//!
//! Programs depend on the crate `matrixkv`, which exports the items that later releases keep.

pub mod admission;
pub mod engine;
pub mod folder_life;
pub mod health;
pub mod migrate;
pub mod prophet;
pub mod raft;
pub mod restore;
pub mod shard;
pub mod store;

// A disk is all that the state machines see of the world.
pub use matrixkv_base::{
    claim, config, disk as env, invariant, log, planted, probe, stored, tagged, tagged_fields, text, threshold, types,
    wire,
};
