//! The text format of backup files. [`writer`] writes them, [`parts`] validates them, and [`rows`] merges a [`chain`]
//! of backups.

mod chain;
pub mod changes;
pub mod header;
pub mod lines;
mod outline;
pub mod pairs;
pub mod parts;
mod records;
pub mod rows;
pub mod writer;
