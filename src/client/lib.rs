//! The Rust client for MatrixKV, [`Client`], and the low-level HTTP connection that it uses.

#[doc(hidden)]
pub mod api;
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
#[doc(hidden)]
pub mod route_hint;
#[doc(hidden)]
pub mod row_format;
mod rows;
pub(crate) mod sessions;
mod token;
#[doc(hidden)]
pub mod tool;
mod transact;
mod txn;
mod watch;

pub use election::Leaders;
pub use failure::Failure;
pub use keys::Keys;
#[doc(hidden)]
pub use kv::failure_from_response;
#[doc(hidden)]
pub use kv::parse_page;
pub use kv::{Client, Page};
pub use lock::Lock;
pub use matrixkv_base::wire::{Versioned, When};
pub use request::{KEY_PATH, key_path};
pub use rows::Rows;
#[doc(hidden)]
pub use sessions::parse_cluster_version;
#[doc(hidden)]
pub use token::{token_hash, token_hash_hex};
pub use transact::Transaction;
#[doc(hidden)]
pub use txn::parse_txn_result;
pub use txn::{Step, StepResult, Txn, TxnResult};
pub use watch::{Event, Start, Watch};
