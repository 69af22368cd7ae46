//! The seeded simulator of MatrixKV: whole clusters (Prophet, stores, clients) from one seed, with the server's own
//! code. `docs/testing/simulation.md` describes its use, and how to read a failure.
//!
//! [`testing`] runs your own program against such a cluster.
//! [`linear`], [`transactions`] and [`history`] are those of the crate `matrixkv-checker`;
//! `docs/reference/rust-client.md` lists the items that later releases keep. The hidden modules are public only for the
//! binary and the tests, and change with any release. The promised items do not need the default feature `tools`.

#![cfg_attr(not(feature = "tools"), allow(dead_code, unused_imports, reason = "the tools use the rest"))]

#[doc(hidden)]
pub mod check;
#[doc(hidden)]
pub mod cluster;
#[doc(hidden)]
pub mod fault;
#[doc(hidden)]
pub mod knobs;
mod listener;
mod minimise;
#[doc(hidden)]
pub mod nemesis;
mod orders;
#[doc(hidden)]
pub mod parallel;
#[doc(hidden)]
pub mod plan;
#[doc(hidden)]
pub mod plan_file;
#[doc(hidden)]
pub mod record;
#[doc(hidden)]
pub mod replay;
#[doc(hidden)]
pub mod run;
#[doc(hidden)]
pub mod script;
#[doc(hidden)]
pub mod target;
pub mod testing;
#[doc(hidden)]
pub mod world;

// A test of a user's program needs none of these.
#[cfg(feature = "tools")]
#[doc(hidden)]
pub mod bench;
#[cfg(feature = "tools")]
#[doc(hidden)]
pub mod chaos;
#[cfg(feature = "tools")]
mod client;
#[cfg(feature = "tools")]
mod course;
#[cfg(feature = "tools")]
#[doc(hidden)]
pub mod foreign;
#[cfg(feature = "tools")]
#[doc(hidden)]
pub mod interrupt;
#[cfg(feature = "tools")]
#[doc(hidden)]
pub mod search;
#[cfg(feature = "tools")]
#[doc(hidden)]
pub mod workload;

#[doc(hidden)]
pub use matrixkv_checker::junit;
pub use matrixkv_checker::{history, linear, transactions};
#[doc(hidden)]
pub use matrixkv_sim_env as env;
use matrixkv_story::span;
#[cfg(feature = "tools")]
#[doc(hidden)]
pub use matrixkv_story::story;
#[doc(hidden)]
pub use matrixkv_story::{bugs, invariant, show};
