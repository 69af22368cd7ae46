//! A node of MatrixKV, its protocols and its client. Programs depend on the crate `matrixkv`, which exports the stable
//! API. Without the feature `server`, this crate has only [`client::Client`] and the modules below it.
//!
//! `node::run` starts a node. It reaches the clock, tasks, network and disk only through an [`env::Platform`], so the
//! same compiled code runs on tokio and in the simulator.
//!
//! # Example: `POST /set` on a node that does not lead the key's shard
//!
//! ```text
//! node A:  Port -> http -> Gateway -> Router -> Rpc -> Transport
//! node B:  Transport -> dispatcher -> driver and Store -> Outbox -> Transport
//! ```
//!
//! 1. **Accept.** A's `Port` accepts the connection and reads the request. `ApiHandler::route` authenticates the
//!    client, and calls `json_keys::set`.
//! 2. **Parse.** `json_keys::write` reserves memory for the body, and parses it into an `Op::Write`. `Gateway::admit`
//!    rejects the request if too many are in flight.
//! 3. **Authorize.** `Gateway::execute` checks that the user may write the key, and measures the request. The gateway's
//!    router is private, so the HTTP and Redis handlers cannot skip these steps.
//! 4. **Route.** `Router::send_within` runs the retry loop. Each attempt looks up the key's shard and its leader in the
//!    `RouteCache`, and builds a `DataRequest` with the shard's epoch.
//! 5. **Send.** `Rpc::call_until` registers a call id, passes the request to the [`env::Transport`], and waits. If A
//!    were the leader, the request would take an in-process channel instead.
//! 6. **Dispatch.** On B, `queue_in_store` records under a ticket where the response must go, and puts the request into
//!    the store's inbox. A full inbox rejects the request.
//! 7. **Replicate.** `node::driver::drive` passes the request to `Store::step` and runs the store's turns, each of
//!    which commits one write batch. `Outbox::deliver` sends the resulting raft messages. The page of `matrixkv-core`
//!    follows this step in detail.
//! 8. **Respond.** Once a quorum has the entry and B has applied it, `Outbox::reply` sends the result to the ticket's
//!    sender. The call on A returns, and `key_response` builds the HTTP response.
//!
//! If B rejects the request because it is no longer the leader or the shard has split, the router updates its cache
//! from the rejection and repeats step 4. If the connection breaks after the request was sent, the write may have taken
//! effect. The router then retries only a write that has an id, such as an `Idempotency-Key`. Otherwise it returns an
//! `error::Error` with an unknown outcome.

#![cfg_attr(
    not(feature = "server"),
    allow(dead_code, unused_imports, unused_macros, reason = "the modules below the client serve the node too")
)]

#[cfg(feature = "server")]
mod access;
pub mod api;
#[cfg(feature = "server")]
pub mod backup;
#[cfg(feature = "server")]
mod budget;
pub mod client;
#[cfg(feature = "server")]
mod coordinator;
pub mod env;
#[cfg(feature = "server")]
pub mod error;
#[cfg(feature = "server")]
mod etcd;
#[cfg(feature = "server")]
pub mod gateway;
#[cfg(feature = "server")]
pub mod http;
#[cfg(feature = "server")]
pub mod metrics;
mod mutex;
#[cfg(feature = "server")]
pub mod node;
#[cfg(feature = "server")]
pub mod port;
#[cfg(feature = "server")]
pub mod redis;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod router;
#[cfg(feature = "server")]
mod status;
#[cfg(feature = "server")]
mod txn;
#[cfg(feature = "server")]
mod watch;

pub use matrixkv_base::{
    buggify, config, gauge, invariant, log, planted, probe, read_trace, stored, tagged, text, threshold, types, wire,
};
#[cfg(feature = "server")]
pub use matrixkv_core::{data_dir_lifecycle, engine, fencing, health, migrate, prophet, raft, restore, shard, store};
#[cfg(feature = "server")]
pub use matrixkv_etcd as etcd_layer;
