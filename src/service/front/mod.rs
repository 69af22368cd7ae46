//! The part that HTTP and the Redis protocol share: they accept connections, and send requests to the router.
//!
//! Invariant: bodies, answers and requests in flight are limited before they take memory, for both together; and each
//! limits its connections.

mod accept;
mod clients;
mod cuts;
mod hint;
mod layer;
mod measure;
mod requests;
mod reservation;
mod reserved;
mod subject;
mod txn;

pub use accept::{SPARE_CONNECTIONS, accept};
pub(crate) use requests::Services;
pub use requests::{Front, InFlight, Overloaded};
pub use txn::Holding;

pub use crate::{
    access::{Access, Caller, Token, hash_digits},
    budget::{COUNTED_BYTES_MIN, Full},
};
