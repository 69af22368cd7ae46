//! The part that HTTP and the Redis protocol share: they accept connections, and send requests to the router.
//!
//! Invariant: bodies, answers and requests in flight are limited before they take memory, for both together; and each
//! limits its connections.

mod accept;
mod access;
mod budget;
mod clients;
mod cuts;
mod gather;
mod hint;
mod layer;
mod measure;
mod requests;
mod reservation;
mod reserved;
mod subject;
mod txn;
mod watch;

pub use accept::{SPARE_CONNECTIONS, accept};
pub use access::{Access, Caller, Token, hash_digits};
pub(crate) use budget::{Budget, PAGE_BYTES_MAX, Pool, Share};
pub use budget::{COUNTED_BYTES_MIN, Full};
pub use requests::{Front, InFlight, Overloaded};
pub use txn::Holding;
pub(crate) use watch::{Abridged, Ids, Start, Watcher};
