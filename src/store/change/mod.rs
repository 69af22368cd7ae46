//! The decisions that change which replicas a store has. [`super::lifecycle`] carries them out.

pub mod create;
pub mod destroy;
pub mod early;
pub mod quarantine;
pub mod recover;
pub mod split;
