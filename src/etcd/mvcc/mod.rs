//! Reads a keyspace at a revision, and evaluates transactions against it. A [`Mirror`] caches the head and the tail of
//! the log, a [`View`] corrects the current rows with the events in the log, and a [`Draft`] adds uncommitted changes
//! on top.

mod ahead;
mod batch;
mod cache;
mod counts;
mod draft;
mod known;
mod leased;
mod log;
mod marks;
mod mirror;
mod overlay;
mod page;
pub mod range;
pub mod restore;
mod shared;
mod stored;
mod subscriptions;
mod turns;
pub mod txn;
mod view;

pub(crate) use self::{
    ahead::read_ahead,
    batch::Batch,
    draft::Draft,
    leased::LeasedKeys,
    mirror::Mirror,
    shared::Shared,
    subscriptions::{Listener, Subscription},
    view::{Observer, View},
};
