//! Decides when a store gains or loses replicas: membership changes, splits, merges, quarantine and recovery.
//! [`super::lifecycle`] carries out the state transitions.

pub mod absorb;
mod drive;
pub mod early_messages;
pub mod last_copies;
pub mod membership;
pub mod merge;
pub mod orders;
pub mod quarantine;
pub mod recover;
pub mod split;
