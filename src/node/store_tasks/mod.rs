//! The task that drives the store, and its supporting tasks.

pub(super) mod addresses;
mod elections;
pub(super) mod heartbeat;
mod outbox;
pub(super) mod ranges;
mod readers;
mod scans;
pub(super) mod store;
pub(super) mod transactions;
pub(super) mod users;
