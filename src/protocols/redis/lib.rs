//! The Redis protocol (RESP2 and RESP3) for string values, which makes a client library available in every language.
//! All commands pass through the gateway, like HTTP requests, and have the same guarantees.
//!
//! Invariants:
//! - each error states whether the command had no effect or may have had one. Clients retry after `LOADING`, so that
//!   error is returned only for a command that had no effect and was not pipelined (workload `commands`);
//! - before a node closes its port, it replies to every command that it has started, since clients resend commands
//!   without a reply (test `each_port_keeps_each_promise`);
//! - the commands of a connection take effect in order, see [`pipeline`]. After a write fails with `UNKNOWN` or
//!   `NOTDONE`, the later writes that have already arrived are rejected (test
//!   `short_requests_take_little_memory_and_time`);
//! - a command on explicit keys is either atomic or rejected, and so is `MULTI` (check T);
//! - requests and replies are charged to the memory budget while they are built, except for a few kilobytes per
//!   connection. A write reserves the memory for its reply before it takes effect (test
//!   `pipelines_are_longer_than_the_memory_for_requests_and_replies`).

mod all_keys;
mod batch;
mod connection;
mod cursors;
mod database;
mod decimal;
mod draft;
mod empty_key;
mod error;
mod execute;
mod glob;
mod group_limits;
mod info;
mod inline;
mod multi;
mod name;
mod observe;
mod other_types;
mod output;
mod parse;
mod pipeline;
mod protocol;
mod resp;
mod script;
mod sentinel;
mod server;
mod session;
mod single_key;
mod slot;
mod socket;
mod transaction;

pub use protocol::Redis;
