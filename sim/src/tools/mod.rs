//! The simulator's own clients and its command-line tools: everything that a test of a user's program does not need.
//!
//! The crate's root re-exports these modules. Without the feature `tools`, `absent.rs` stands in for this file.

pub mod chaos;
pub(crate) mod client;
pub mod engine;
pub mod explore;
pub mod foreign;
pub mod interrupt;
pub mod mutants;
pub mod prophet;
pub(crate) mod run;
pub mod scale;
pub mod scenarios;
pub mod search;
pub mod shrink;
pub mod sweep;
pub(crate) mod trial;
pub mod workload;

pub use matrixkv_story::story;
