//! Connects a state machine to time, disk and network. Store and Prophet each have a driver.

pub(super) mod drive;
pub(super) mod flusher;
pub(super) mod inboxes;
pub(super) mod mailbox;
mod pace;
mod syncs;
pub(super) mod watchdog;
