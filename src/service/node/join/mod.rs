//! How a node finds or founds its cluster, and how it keeps copies and other clusters away from it.

pub(super) mod copies;
mod discovery;
pub(super) mod forming;
mod founding;
pub(super) mod mistakes;
pub(super) mod moves;
pub(super) mod peer_list;
pub(super) mod peers;
pub(super) mod prophet;
pub(super) mod restore;
