//! The JSON bodies of the HTTP API, shared by the server, the client and `ctl`.
//!
//! Invariants:
//! - these types depend on no server code, so the client builds without the server
//!   (test `modules_import_only_those_below_them`);
//! - none of these types is sent between nodes, where a type must not gain a field (by construction);
//! - fields are serialized in the order in which they are declared (by construction);
//! - a field that the previous release lacks has a default, so that this build can read that release's responses (by
//!   construction).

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

/// The OpenAPI description of the HTTP API. A test generates it from these types and their doc comments.
pub const OPENAPI: &str = include_str!("openapi.json");

pub use code::ErrorCode;

/// The response to a command that has no result. Error responses of all routes have the same `error` field.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Outcome {
    /// The reason why the request has failed; empty if it has not.
    pub error: String,
}
