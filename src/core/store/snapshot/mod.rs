//! Raft snapshots: the leader's store sends the rows in chunks, and the follower's store receives and installs them.

pub mod chunk;
mod drive;
pub mod install;
pub mod receive;
pub mod send;
