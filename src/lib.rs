//! MatrixKV: a distributed, strongly consistent key-value store. `ARCHITECTURE.md` has the map.
//!
//! Programs use [`client::Client`]; `docs/reference/rust-client.md` lists the items that later releases keep. The
//! hidden modules are public only for the simulator, the tests and the binary, and change with any release.
//!
//! This crate has the command line. It exports the other modules from `matrixkv-service`, which builds on
//! `matrixkv-core` and `matrixkv-base`. Without the default feature `server` it has only the client and the modules
//! below it.

#[cfg(feature = "server")]
#[doc(hidden)]
pub mod cli;

#[doc(hidden)]
pub use matrixkv_service::{
    api, buggify, gauge, invariant, planted, probe, read_trace, stored, tagged, text, threshold, types, wire,
};
#[cfg(feature = "server")]
#[doc(hidden)]
pub use matrixkv_service::{
    backup, engine, etcd_layer, gateway, health, http, metrics, migrate, node, port, prophet, raft, redis, router,
    shard, store,
};
#[doc(inline)]
pub use matrixkv_service::{client, config, env};
