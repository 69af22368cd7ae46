//! The receiving node's state for injecting faults into [envelopes](super::envelopes).

use std::collections::BTreeMap;

use matrixkv::{
    env::{NetworkEvent, ReplyPath, SharedNodeIdentity},
    types::{Incarnation, NodeToken},
};
use tokio::sync::mpsc;

use super::old::OldEnvelopes;

/// The incoming events of one transport of one node.
pub(super) struct Inbox {
    pub node: usize,
    pub identity: SharedNodeIdentity,
    pub events: mpsc::Sender<NetworkEvent>,
    /// The latest known incarnation of each peer.
    pub incarnations: BTreeMap<NodeToken, Incarnation>,
    /// When each outbound connection was last reported as lost.
    pub lost_at: BTreeMap<ReplyPath, u64>,
    pub old: OldEnvelopes,
}
