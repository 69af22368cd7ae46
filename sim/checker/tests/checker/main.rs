//! Tests the checker through its public API.

mod brute_force;
mod explanations;
mod files;
mod formats;
mod fuzz;
mod known;
mod linear;
mod models;
mod oracle;
mod package;
mod scaling;
#[path = "../../../../tests/support/skipped.rs"]
mod skipped;
mod store;
mod verdicts;
