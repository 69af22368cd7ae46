//! How a node joins or bootstraps its cluster, and how it keeps copied data directories and the nodes of other clusters
//! from interfering with that cluster.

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
