//! How a node finds its cluster or founds one, and keeps copies and other clusters apart from it.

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
