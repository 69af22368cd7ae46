//! Brings the changes of watched keys from the stores to this node, once for all its watchers.
//!
//! [`Feeds`] polls the leaders for the keys that any watcher wants, and puts each change into the queue of those
//! that want it. A watcher whose position is older than the feed's asks the stores for the difference itself.
//!
//! Invariants:
//! - a queue gets, in order, every change of its keys after the position that its subscription has returned, or an
//!   entry that names the gap;
//! - positions of the feed come from stores alone, so no token can make other watchers miss a change;
//! - the number of polls depends on the shards that are watched, and not on the watchers;
//! - no answer of a store waits for a watcher.

mod feeds;
mod hub;
mod index;
mod issuers;
mod long_values;
mod queue;
mod stores;

pub(crate) use feeds::{Feeds, Subscription};
pub(crate) use hub::parts;
pub(crate) use issuers::{Issuer, Issuers};
pub(crate) use long_values::LongValue;
#[cfg(test)]
pub(crate) use queue::Memory;
pub(crate) use queue::{Entry, Gap, Item};
pub(crate) use stores::{PAGE_BYTES, Page};
