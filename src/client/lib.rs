//! The Rust client for MatrixKV, [`Client`], and the low-level HTTP connection that it uses.
//!
//! # Example: a put, from the call to its result
//!
//! A program puts a key with [`Client::set`]. This client knows two nodes, and has retries enabled.
//!
//! ```text
//! let client = Client::new(["10.0.0.1:8080", "10.0.0.2:8080"]).with_retries(Duration::from_secs(30));
//! client.set("greeting", "hello").await?;
//! ```
//!
//! 1. **Build the request.** The call becomes `PUT /kv/greeting`, with the value as its body. Because of
//!    [`Client::with_retries`], it also gets a session name and a sequence number, by which the cluster recognizes a
//!    repeated write. Before its first such write, the client checks that the cluster's version supports this.
//! 2. **Choose a node.** Any node serves any key. The client prefers the node that leads the key's shard, if an earlier
//!    response has named it and it has responded within the last second. Otherwise the client takes the first node of
//!    its list that it believes to be serving.
//! 3. **Send.** The request goes out on an idle connection, or on a new one. If other key requests to that node are in
//!    flight, it joins a `POST /batch` instead. If the client cannot connect, it tries the next node.
//! 4. **Replicate.** The node forwards the write to the shard's leader, unless it is the leader itself. It responds
//!    once a majority of the shard's replicas have the write on disk.
//! 5. **Return.** The client remembers any leader that the response names, and `set` returns `Ok(())`. Every read that
//!    starts after that sees this write or a later one, on any node.
//!
//! If the call fails, its [`Failure`] says whether the key may have been written. [`Failure::Unknown`] means that it
//! may have been, for example because the connection broke after the request was sent. Every other failure means that
//! the write did not happen.
//!
//! With retries, the client repeats steps 2 to 5 after [`Failure::NotNow`] and [`Failure::Unknown`], here for up to 30
//! seconds. The sequence number ensures that the write is applied at most once. Without retries, the client never
//! resends a write that may have taken effect.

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
mod response_error;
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
#[doc(hidden)]
pub use response_error::ResponseError;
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
