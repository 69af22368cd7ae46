//! Protocols that a node coordinates across shards or nodes: cuts (consistent snapshots), recovery and health checks.
//! Each is a type that owns its state and sends its requests through the [`crate::router::Router`].
//!
//! They are rare. Their entry points return boxed futures, which keeps their state out of the futures of all callers.

pub mod cut;
pub mod health;
pub mod recovery;
pub mod verify;
pub mod wall_clock;
