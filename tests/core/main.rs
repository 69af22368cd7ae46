//! Tests of the engine, Prophet, the diagnosis and the configuration, which need no node.

mod config;
mod config_sources;
mod data_dir_lifecycle;
mod engine;
mod fencing;
mod forks;
#[path = "../support/garble.rs"]
mod garble;
mod health;
mod instructions;
mod planted;
mod prophet;
mod raft_messages;
mod restore;
mod schedule;
#[path = "../support/skipped.rs"]
mod skipped;
mod stored;
