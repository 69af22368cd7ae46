//! The Rust client for MatrixKV, [`Client`], and the low-level HTTP connection that it uses.

mod batch;
#[doc(hidden)]
pub mod denials;
mod election;
mod failure;
mod faults;
pub mod http;
mod keys;
mod kv;
mod leaders;
mod lock;
mod node;
mod nodes;
mod request;
mod retries;
pub(crate) mod route_hint;
mod rows;
pub(crate) mod sessions;
#[doc(hidden)]
pub mod tool;
mod transact;
mod txn;
mod watch;

pub use election::Leaders;
pub use failure::Failure;
pub use keys::Keys;
pub(crate) use kv::failure_from_response;
#[doc(hidden)]
pub use kv::parse_page;
pub use kv::{Client, Page};
pub use lock::Lock;
pub use request::{KEY_PATH, key_path};
pub use rows::Rows;
#[doc(hidden)]
pub use sessions::parse_cluster_version;
pub use transact::Transaction;
#[doc(hidden)]
pub use txn::parse_txn_result;
pub use txn::{Step, StepResult, Txn, TxnResult};
pub use watch::{Event, Start, Watch};

pub use crate::wire::{Versioned, When};
