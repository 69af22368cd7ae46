//! The Redis protocol (RESP2 and RESP3) for string values, which makes a client library available in every language.
//! All commands pass through the gateway, like HTTP requests, and have the same guarantees.
//!
//! # Example: `SET k v EX 30`
//!
//! ```text
//! Socket -> RequestParser -> parse -> Pipeline -> CommandBatch -> Gateway -> Reply -> Socket
//! ```
//!
//! 1. **Read.** Each connection runs the loop `connection::serve_requests`. `RequestParser` splits the received bytes
//!    into requests, which are charged to the node's memory budget. The requests that have arrived together share a
//!    `CommandBatch`, which holds their deadline and a `Gateway`, the node's interface for client requests.
//! 2. **Parse.** `parse::parse` checks the number of arguments and the options. It returns a `Command::OnKeys` with a
//!    `SingleKeyCommand::Set` for `k`, whose expiry is 30,000 milliseconds.
//! 3. **Dispatch.** `execute_batch` collects consecutive commands of this kind in a `Pipeline`. The connection's
//!    `Session` handles all others, such as `AUTH`, `MULTI` and `EVAL`.
//! 4. **Execute.** The pipeline has only this command, so it calls `CommandBatch::run_per_key_command`, which checks
//!    the user's permission and the size limits. `SingleKeyCommand::to_op` converts the command into one write with a
//!    TTL, and `Gateway::execute` sends that write to the leader of the key's shard.
//! 5. **Reply.** `SingleKeyCommand::op_result_to_reply` converts the result into `Reply::OK`, and `Socket::flush` sends
//!    `+OK`. After a failure, `to_error_reply` chooses the error code: `UNKNOWN` if the write may have happened, and
//!    `LOADING` or `NOTDONE` if it did not happen and can be retried.
//!
//! A command that has no equivalent single operation, such as `SETRANGE` or `RENAME`, runs as a transaction. This node
//! reads or locks the keys, evaluates the command on a working copy of them, and commits the changes. Several pipelined
//! commands are grouped so that they share their requests to the shards.
//!
//! Invariants:
//! - each error states whether the command had no effect or may have had one. Clients retry after `LOADING`, so that
//!   error is returned only for a command that had no effect and was not pipelined (workload `commands`);
//! - before a node closes its port, it replies to every command that it has started, since clients resend commands
//!   without a reply (test `each_port_keeps_each_promise`);
//! - the commands of a connection take effect in order, see `pipeline`. After a write fails with `UNKNOWN` or
//!   `NOTDONE`, the later writes that have already arrived are rejected (test
//!   `short_requests_take_little_memory_and_time`);
//! - a command on explicit keys is either atomic or rejected, and so is `MULTI` (simulator check `Transactions`);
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
