//! The Redis protocol (RESP 2 and 3) for strings, so that programs in every language have a client. All commands go
//! through the front, like HTTP requests, and have the same guarantees.
//!
//! Invariants:
//! - each error says whether the command did not happen or may have. Clients repeat a command after `LOADING`, so only
//!   a command that did not happen and came alone gets it (workload `commands`);
//! - a node that closes its port first answers each command that it has begun, since clients send the others again
//!   (test `each_port_keeps_each_promise`);
//! - the commands of a connection take effect in their order, see [`pipeline`]. After `UNKNOWN` or `NOTDONE` for a
//!   write, the later writes that have arrived are refused (test `short_requests_take_little_memory_and_time`);
//! - a command on named keys is atomic or refused, and so is `MULTI` (check T);
//! - requests and replies count as memory while they are built, except for a few kilobytes of each connection. A write
//!   has the memory for its reply before it happens
//!   (test `pipelines_are_longer_than_the_memory_for_requests_and_replies`).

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
mod info;
mod inline;
mod multi;
mod name;
mod observe;
mod on_key;
mod other_types;
mod output;
mod pace;
mod parse;
mod pipeline;
mod resp;
mod script;
mod sentinel;
mod server;
mod session;
mod slot;
mod socket;
mod transaction;

pub(crate) use self::{connection::serve, cursors::Cursors};
