//! The decisions that change which replicas a store has. [`super::lifecycle`] carries them out.

pub mod absorb;
mod drive;
pub mod early;
pub mod last_copies;
pub mod membership;
pub mod merge;
pub mod orders;
pub mod quarantine;
pub mod recover;
pub mod split;
