//! Connects a state machine to the clock, the disk and the network. Store and Prophet each have a driver.

pub(super) mod drive;
pub(super) mod flusher;
pub(super) mod inboxes;
pub(super) mod mailbox;
mod pace;
mod syncs;
pub(super) mod watchdog;
