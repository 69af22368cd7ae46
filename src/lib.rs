//! MatrixKV: a distributed, strongly consistent key-value store. `ARCHITECTURE.md` has the map.
//!
//! Programs use [`client::Client`]; `docs/api.md` lists the items that later releases keep. The hidden modules are
//! public only for the simulator, the tests and the binary, and change with any release.
//!
//! Modules depend on each other in one direction:
//! `types <- wire <- raft, engine <- shard <- store <- node`, `raft <- prophet <- node`, `env <- node, client`,
//! `wire <- client <- router <- front <- http, redis`, `http <- backup`.
//! Store and Prophet exchange messages, and never import each other.

#[doc(hidden)]
pub mod api;
#[doc(hidden)]
pub mod backup;
#[doc(hidden)]
pub mod cli;
pub mod client;
pub mod config;
#[doc(hidden)]
pub mod engine;
pub mod env;
#[doc(hidden)]
pub mod front;
#[doc(hidden)]
pub mod health;
#[doc(hidden)]
pub mod http;
#[doc(hidden)]
pub mod metrics;
#[doc(hidden)]
pub mod node;
#[doc(hidden)]
pub mod planted;
#[doc(hidden)]
pub mod probe;
#[doc(hidden)]
pub mod prophet;
#[doc(hidden)]
pub mod raft;
#[doc(hidden)]
pub mod redis;
#[doc(hidden)]
pub mod router;
#[doc(hidden)]
pub mod shard;
#[doc(hidden)]
pub mod store;
#[doc(hidden)]
pub mod text;
#[doc(hidden)]
pub mod types;
#[doc(hidden)]
pub mod wire;
