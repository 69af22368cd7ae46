//! The Rust client for MatrixKV, [`Client`], and the low-level HTTP connection that it uses.

mod batch;
#[doc(hidden)]
pub mod denials;
mod election;
mod failure;
mod faults;
pub mod http;
mod keys;
mod leaders;
mod lock;
mod node;
mod nodes;
mod program;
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
pub use lock::Lock;
pub(crate) use program::failure;
#[doc(hidden)]
pub use program::page;
pub use program::{Client, Page};
pub use request::{KEY_PATH, key_path};
pub use rows::Rows;
#[doc(hidden)]
pub use sessions::version_in;
pub use transact::Transaction;
#[doc(hidden)]
pub use txn::txn_result;
pub use txn::{Step, StepResult, Txn, TxnResult};
pub use watch::{Event, Start, Watch};

pub use crate::wire::{Versioned, When};
