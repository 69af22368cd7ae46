//! The JSON bodies of the HTTP API, for the server, the client and `ctl`.
//!
//! Invariants:
//! - these types need no other module, so the client builds without the server
//!   (test `modules_import_only_those_below_them`);
//! - none of them travels between nodes, where a type may not get a field (by construction);
//! - fields are written in the order in which they stand here (by construction);
//! - a field that the previous release lacks has a default, so that this build's programs read the answers of its nodes
//!   (by construction).

pub mod batch;
pub mod cluster;
mod code;
pub mod export;
pub mod keys;
pub mod keyspaces;
pub mod operators;
pub mod recovery;
#[cfg(test)]
mod reference;
pub mod restored;
pub mod settings;
pub mod status;
pub mod timeline;
pub mod top;
pub mod txn;
pub mod upgrade;
pub mod users;
pub mod verify;
pub mod watch;

use serde::{Deserialize, Serialize};

/// The OpenAPI description of a node's HTTP address. A test generates it from these types and their comments.
pub const OPENAPI: &str = include_str!("openapi.json");

pub use code::ErrorCode;

/// The answer to a command. The body of every error has this field too.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Outcome {
    /// The reason why the request has failed; empty if it has not.
    pub error: String,
}
