//! Publishes Prophet's members at this node's client URL.

use matrixkv_core::prophet::{Prophet, ProphetStatus};
use tokio::sync::watch;

use crate::router::DiscoveredMembers;

/// Publishes Prophet's cluster id, leader and members if they differ from `last`.
pub(super) fn publish_members_if_changed(
    prophet: &Prophet,
    last: &mut ProphetStatus,
    to: &watch::Sender<DiscoveredMembers>,
) {
    let status = prophet.status();
    if status != *last {
        *last = status.clone();
        let ProphetStatus { cluster, leader, members } = status;
        to.send_replace(DiscoveredMembers { cluster, leader, members });
    }
}
