//! MatrixKV: a distributed, strongly consistent key-value store. `ARCHITECTURE.md` has the map.
//!
//! Programs use [`client::Client`]; `docs/reference/rust-client.md` lists the items that later releases keep. The
//! hidden modules are public only for the simulator, the tests and the binary, and change with any release.
//!
//! Modules depend on each other in one direction:
//! `types <- wire <- raft, engine <- shard <- store <- node`, `raft <- prophet <- node`, `env <- node, client`,
//! `wire <- client <- router <- front <- http, redis`, `http <- backup`.
//! Store and Prophet exchange messages, and never import each other.
//!
//! Without the default feature `server` the crate has only the client and the modules below it.

#![cfg_attr(
    not(feature = "server"),
    allow(dead_code, unused_imports, unused_macros, reason = "the modules below the client serve the node too")
)]

#[doc(hidden)]
pub mod api;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod backup;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod cli;
pub mod client;
pub mod config;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod engine;
pub mod env;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod front;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod health;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod http;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod metrics;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod node;
#[doc(hidden)]
pub mod planted;
#[doc(hidden)]
pub mod probe;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod prophet;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod raft;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod redis;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod router;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod shard;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod store;
#[doc(hidden)]
pub mod text;
#[doc(hidden)]
pub mod types;
#[doc(hidden)]
pub mod wire;
