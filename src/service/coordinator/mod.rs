//! Protocols that a node coordinates across shards or nodes: transactions, cuts (consistent snapshots), recovery and
//! health checks. Each is a type that owns its state and sends its requests through the [`crate::router::Router`].
//!
//! Cuts, recovery and health checks are rare. Their entry points return boxed futures, which keeps their state out of
//! the futures of all callers.

mod compat;
pub mod cut;
pub mod health;
pub mod recovery;
pub mod txn;
pub mod verify;
