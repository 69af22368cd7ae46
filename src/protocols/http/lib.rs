//! The node's HTTP services: the client API with the web console, and the monitoring port. [`matrixkv_node::port`]
//! manages their connections.
//!
//! # Example: a conditional write
//!
//! A client replaces the value of the key `k`, provided that the key still has version 7.
//!
//! ```text
//! PUT /kv/k?ttl=30s, If-Match: "7"   ->   200 OK, ETag: "8"
//! port -> api -> authorized -> kv -> write -> Gateway -> responses
//! ```
//!
//! 1. **Route.** The node's port parses the request and calls `ApiHandler::handle`, which looks up the path in the
//!    table `api::ROUTES`. Key requests go straight to their handlers. All other paths, such as `/scan` and `/status`,
//!    first pass the limits in `admission`.
//! 2. **Authorize.** `authorized::authorize` finds the user of the request's token, and checks the role that the path
//!    requires. It rejects headers that the route cannot honour, such as `Content-Range`. The result is a `Gateway`,
//!    the node's interface for client requests, that acts as this user.
//! 3. **Parse.** `kv::kv` decodes the key and the TTL from the URL. `WriteOptions::new` parses `If-Match`, and any
//!    `Idempotency-Key` or `Client-Session` header. `kv::write` checks that the user may write the key, and only then
//!    calls `bodies::read_body`, which charges the value to the node's memory budget as it arrives.
//! 4. **Execute.** `WriteOptions::run` builds a write with the condition `When::Version(7)`. `Gateway::admit` rejects
//!    it if too many requests are in flight. Otherwise `Gateway::write` sends it to the leader of the key's shard,
//!    which may be on another node. The shard checks the condition and writes the value in one atomic step.
//! 5. **Respond.** The status is 200 if the condition held, and 412 if it did not. In both cases the `ETag` header has
//!    the key's current version, if the key exists.
//!
//! `ApiError::for_key` maps a failure to its status. A 4xx or 503 means that the write did not happen, and a 504 means
//! that it may have.
//!
//! Invariants:
//! - every response to a data request states whether the request succeeded, did not happen, or may have happened
//!   (simulator check `Linearizable`, simulator check `Answer`);
//! - every header or parameter that would change the meaning of a request is either honoured or rejected, never ignored
//!   (test `writes_refuse_headers_that_they_cannot_obey`);
//! - this crate limits the memory of cluster status responses, and [`matrixkv_node::gateway`] limits that of request
//!   bodies and all other responses (test `long_heads_and_open_consoles_are_bounded`).

mod admission;
mod api;
mod authorized;
mod batch;
mod bodies;
mod consistent_snapshots;
mod console;
mod error;
mod event_source;
mod export;
mod export_changes;
mod json_builder;
mod json_keys;
mod keyspaces;
mod kv;
mod monitor;
mod operate;
mod parse;
mod protocol;
mod ranges;
mod recovery;
mod request;
mod responses;
mod restored;
mod routing;
mod samples;
mod scan;
mod settings;
mod stream;
mod timeline;
mod top;
mod txn;
mod upgrade;
mod users;
mod verify;
mod views;
mod write;

pub use protocol::{HttpApi, MonitoringProtocol};
