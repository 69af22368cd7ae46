//! The text of a backup's files: how [`parts`] writes and checks them, and how [`rows`] merges a [`chain`] of them.

mod chain;
pub mod changes;
pub mod header;
pub mod lines;
mod outline;
pub mod pairs;
pub mod parts;
mod records;
pub mod rows;
