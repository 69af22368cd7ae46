//! How a node joins or bootstraps its cluster, and how it keeps copies and other clusters away from it.

pub(super) mod address_change;
mod discovery;
pub(super) mod forming;
mod founding;
pub(super) mod peer_list;
pub(super) mod peers;
pub(super) mod prophet;
pub(super) mod restore;
pub(super) mod setup_checks;
pub(super) mod stale_copy;
