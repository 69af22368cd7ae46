//! The node's HTTP services: the client API, the monitoring port, and Prophet's client URL. [`matrixkv_node::port`] manages
//! their connections.
//!
//! Invariants:
//! - every response to a data request states whether the request succeeded, did not happen, or may have happened (check
//!   L, check `answer`);
//! - every header or parameter that would change the meaning of a request is either honoured or rejected, never ignored
//!   (test `writes_refuse_headers_that_they_cannot_obey`);
//! - this module limits the memory of cluster status responses, and [`matrixkv_node::gateway`] limits that of request bodies
//!   and all other responses (test `long_heads_and_open_consoles_are_bounded`).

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

pub use protocol::{HttpApi, Monitoring};
