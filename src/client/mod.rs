//! The router: any node takes any request, and finds the leader of the key's shard.
//!
//! Invariants:
//! - a write is sent again only if an answer or the network says that it did not happen, or if it has an id;
//! - a read may be sent again at any time;
//! - refusals carry routes, so that a node learns them without Prophet;
//! - a request that goes through a third node has the same three outcomes as a direct one.

mod address_book;
mod detours;
mod discovery;
pub mod http;
mod program;
mod prophet;
mod router;
mod routes;
mod rpc;

pub use address_book::AddressBook;
pub use discovery::Discovery;
pub use program::{Client, KEY_PATH, Page, key_path};
pub(crate) use program::{Scanned, page};
pub use prophet::ProphetClient;
pub use router::{Answer, Check, ClusterStatus, Failure, Fate, Preview, Router};
pub use routes::RouteCache;
pub use rpc::{CallError, LocalCall, Rpc};

pub use crate::wire::{Versioned, When};
