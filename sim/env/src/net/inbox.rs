//! The place where [envelopes](super::envelopes) wait for their node.

use std::collections::BTreeMap;

use matrixkv::{
    env::{NetworkEvent, ReplyPath, SharedNodeIdentity},
    types::{Incarnation, NodeToken},
};
use tokio::sync::mpsc;

use super::old::OldEnvelopes;

/// The events of one network of one node.
pub(super) struct Inbox {
    pub node: usize,
    pub identity: SharedNodeIdentity,
    pub events: mpsc::Sender<NetworkEvent>,
    /// The latest incarnation of each peer that has been heard.
    pub incarnations: BTreeMap<NodeToken, Incarnation>,
    /// When each dialled connection was last reported as lost.
    pub lost_at: BTreeMap<ReplyPath, u64>,
    pub old: OldEnvelopes,
}
