//! The types that all MatrixKV crates share: ids, messages, configuration and the disk interface.
//!
//! Applications should depend on the crate `matrixkv` instead, which exports the stable API.

pub mod backoff;
pub mod buggify;
pub mod config;
pub mod disk;
pub mod gauge;
pub mod invariant;
pub mod log;
pub mod planted;
pub mod probe;
pub mod read_trace;
pub mod stored;
pub mod tagged;
pub mod text;
pub mod threshold;
pub mod types;
pub mod wire;
