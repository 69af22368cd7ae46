//! Protocols that one node coordinates across shards or nodes: consistent snapshots, recovery and health checks. Each
//! is a type that owns its state and sends requests through the [`crate::router::Router`].
//!
//! These protocols run rarely. Their entry points return boxed futures, so that their state does not enlarge the
//! futures of all callers.

pub mod consistent_snapshot;
pub mod health;
pub mod recovery;
pub mod verify;
pub mod wall_clock;
