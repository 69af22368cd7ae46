//! MatrixKV: a distributed, strongly consistent key-value store. `ARCHITECTURE.md` has the map.
//!
//! Programs use [`client::Client`]; `docs/reference/rust-client.md` lists the items that later releases keep. Hidden
//! items are public only for the simulator, the tests and the binary, and change with any release.
//!
//! With the default feature `server`, this crate also has the command line of the `matrixkv` program.

#[cfg(feature = "server")]
#[doc(hidden)]
pub mod cli;

#[doc(inline)]
pub use {matrixkv_base::config, matrixkv_client as client, matrixkv_env as env};

/// Re-exports the low-level HTTP client as `http::client`.
pub mod http {
    pub use matrixkv_client::http as client;
}
