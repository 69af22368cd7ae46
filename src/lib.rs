//! MatrixKV: a distributed, strongly consistent key-value store. `ARCHITECTURE.md` has the map.
//!
//! Modules depend on each other in one direction:
//! `types <- wire <- raft, engine <- shard <- store <- node`, `raft <- prophet <- node`, `env <- node, client`,
//! `wire <- client <- front <- http, redis`, `http <- backup`.
//! Store and Prophet exchange messages, and never import each other.

pub mod backup;
pub mod cli;
pub mod client;
pub mod config;
pub mod engine;
pub mod env;
pub mod front;
pub mod health;
pub mod http;
pub mod metrics;
pub mod node;
pub mod planted;
#[doc(hidden)]
pub mod probe;
pub mod prophet;
pub mod raft;
pub mod redis;
pub mod shard;
pub mod store;
#[doc(hidden)]
pub mod text;
pub mod types;
pub mod wire;
