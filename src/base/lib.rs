//! The values that all of MatrixKV shares: ids, messages, configuration and the interface to a disk.
//!
//! Programs depend on the crate `matrixkv`, which exports the items that later releases keep.

pub mod backoff;
pub mod buggify;
pub mod claim;
pub mod config;
pub mod disk;
pub mod gauge;
pub mod invariant;
pub mod log;
pub mod planted;
pub mod probe;
pub mod stored;
pub mod tagged;
pub mod text;
pub mod threshold;
pub mod types;
pub mod wire;
