//! The checks that need knobs, simulated disks or HTTP. All others are those of [`matrixkv_story::check`].

pub mod backup;
pub mod beginning;
pub mod converge;
pub mod failover;
pub mod ledger;
pub mod sums;
pub mod wire;

pub use matrixkv_story::check::*;

/// How often an excuse was looked at, and how often it applied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Share {
    /// The times that it applied.
    pub excused: u64,
    /// All times.
    pub occasions: u64,
}
