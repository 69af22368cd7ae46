//! Finds damage of the disk, and repairs it: single values from other replicas, and whole files by a refill.
//! [`crate::folder_life`] decides about whole files, and the [`keeper`] acts for it.

mod aside_values;
pub(super) mod contacts;
pub(super) mod disk_requests;
pub(super) mod disk_state;
pub(super) mod keeper;
mod outside;
mod recheck;
pub(super) mod repair;
pub(super) mod scrub;
pub(super) mod take_back;
