//! The checks that need knobs, simulated disks or HTTP. All others are re-exported from [`matrixkv_story::check`].

pub mod converge;
pub mod gauges;
pub mod ledger;
mod prophet_rows;
pub mod sums;
pub mod wire;

pub use matrixkv_story::check::*;
