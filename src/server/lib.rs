//! Assembles a MatrixKV server: a node ([`matrixkv_node`]) and the protocols that it serves. The command line and the
//! simulator both start their nodes with [`run`].
//!
//! # Example: a Redis client sends `GET k` to a starting server
//!
//! 1. [`run`] passes the list `PROTOCOLS` to the node. This list is the only place that names all protocols.
//! 2. The node asks each `Protocol` for its port. Redis answers with `redis.addr`, and the node binds that address.
//! 3. Once its router and gateway exist, the node calls `Protocol::start`, which returns the protocol's `Service`.
//! 4. The node runs `Service::serve` with the bound port. The Redis service parses `GET k` and calls
//!    `Gateway::execute`, which checks the client's permissions and routes the read.
//!
//! HTTP and Redis need nothing but the gateway, and implement `Protocol` themselves. The etcd layer is written against
//! traits of its own, which the module `etcd` implements with the node's router.
//!
//! To add a protocol, write a crate that implements `Protocol`, and add one line to the list.

mod etcd;

use futures_util::future::BoxFuture;
use matrixkv_env::Platform;
use matrixkv_node::{NodeError, NodeOptions, Protocol, StopSignal};
// The simulator imports all of the product through this crate.
#[doc(hidden)]
pub use {
    matrixkv_base::{buggify, config, gauge, invariant, planted, probe, read_trace, text, threshold, types, wire},
    matrixkv_client::{self as client, api},
    matrixkv_core::{engine, migrate, prophet, raft, shard, store},
    matrixkv_env as env, matrixkv_etcd as etcd_layer,
    matrixkv_node::{self as node, router},
};

/// The protocols of a server, in the order in which their ports are bound.
const PROTOCOLS: &[&dyn Protocol] =
    &[&matrixkv_http::HttpApi, &matrixkv_redis::Redis, &etcd::Etcd, &matrixkv_http::MonitoringProtocol];

/// Runs a server until `stop` is raised or a fatal error occurs.
pub fn run(env: Platform, options: NodeOptions, stop: StopSignal) -> BoxFuture<'static, Result<(), NodeError>> {
    matrixkv_node::run(env, options, PROTOCOLS, stop)
}
