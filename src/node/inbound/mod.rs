//! The path of a message from another node: fencing, deduplication and dispatch.

pub(super) mod dedup;
pub(super) mod dispatch;
pub(super) mod fencing;
pub(super) mod forward;
pub(super) mod seal;
