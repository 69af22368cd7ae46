//! Reads a keyspace at a revision, and evaluates transactions on it. A [`Mirror`] keeps the head and the latest log, a
//! [`View`] corrects the current rows by that log, and a [`Draft`] adds changes that are not committed yet.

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
