//! Detects and repairs disk corruption. Single values are fetched from other replicas, and whole files are replaced by
//! a *refill*, in which the node rejoins as a new store. [`matrixkv_core::data_dir_lifecycle`] makes the decisions
//! about whole files, and the [`keeper`] executes them.

pub(super) mod contacts;
pub(super) mod disk_requests;
pub(super) mod disk_state;
pub(super) mod keeper;
mod offline_client;
mod recheck;
pub(super) mod repair;
pub(super) mod scrub;
pub(super) mod take_back;
mod value_search;
