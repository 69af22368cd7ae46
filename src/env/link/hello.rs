//! The handshake at the start of a connection. Each side sends a [`Hello`], and [`check_hello`] decides whether to
//! accept the peer. A peer that runs on a stale copy of a data directory is accepted here, so that the fencing check,
//! which comes later, can tell the peer to exit.

use matrixkv_base::{
    types::{ClusterId, ClusterVersion, Incarnation, NodeToken},
    wire,
};
use serde::{Deserialize, Serialize};

use crate::{Channel, Identity, SharedNodeIdentity};

/// The first bytes of every hello (handshake) frame.
pub(super) const MAGIC: [u8; 8] = *b"MATRIXKV";

/// The protocol number that a node sends in its hello (handshake), unless it must lock out older builds. Releases up to
/// 0.1.7 send this number and reject any other.
pub const DEFAULT_PROTOCOL_NUMBER: u32 = protocol_number(ClusterVersion::FIRST);

/// The protocol number that a node sends after it has migrated the data of a release before 0.1.7, to lock out nodes
/// that still run such a release. Those nodes reject a hello with this number, and send no messages without a completed
/// handshake.
const PROTOCOL_NUMBER_AFTER_MIGRATION: u32 = protocol_number(ClusterVersion::OLDEST_SUPPORTED);

/// Builds a protocol number. The upper bits hold the cluster version that the peer must support, and the low byte holds
/// the version of the message encoding.
const fn protocol_number(needed: ClusterVersion) -> u32 {
    ((needed.0 as u32) << 8) | wire::ENCODING_VERSION as u32
}

/// Fails unless this build supports the protocol number `theirs` from a peer's hello.
pub(super) fn check_protocol(theirs: u32) -> Result<(), LinkRefusal> {
    let mut known =
        (ClusterVersion::FIRST.0..=ClusterVersion::NEWEST_SUPPORTED.0).map(ClusterVersion).map(protocol_number);
    if known.any(|protocol| protocol == theirs) { Ok(()) } else { Err(LinkRefusal::ProtocolMismatch { theirs }) }
}

/// The first frame that each side sends on a connection, to identify itself.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Hello {
    /// The sender's protocol number, usually [`DEFAULT_PROTOCOL_NUMBER`].
    pub protocol: u32,
    /// The sender's identity.
    pub identity: Identity,
    /// The class of traffic that the connection carries.
    pub channel: Channel,
}

impl Hello {
    /// Creates the hello for a connection, with [`DEFAULT_PROTOCOL_NUMBER`] as its protocol number.
    pub fn new(identity: Identity, channel: Channel) -> Self {
        Self { protocol: DEFAULT_PROTOCOL_NUMBER, identity, channel }
    }

    /// Creates a hello from this node's current identity. If the node must lock out older builds, the hello carries a
    /// protocol number that those builds reject.
    pub fn for_node(own: &SharedNodeIdentity, channel: Channel) -> Self {
        let protocol =
            if own.locks_out_old_builds() { PROTOCOL_NUMBER_AFTER_MIGRATION } else { DEFAULT_PROTOCOL_NUMBER };
        Self { protocol, identity: own.get(), channel }
    }

    /// Returns whether this hello may follow `before` on the same connection. Only the cluster and store ids may
    /// change, and only from unset to set.
    pub(super) fn is_valid_update_of(&self, before: &Hello) -> bool {
        let new = &self.identity;
        let old = &before.identity;
        self.channel == before.channel
            && (new.node, new.incarnation) == (old.node, old.incarnation)
            && (old.cluster.is_none() || old.cluster == new.cluster)
            && (old.store.is_none() || old.store == new.store)
    }
}

/// The reason why this node rejects a peer or one of its frames.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the messages say it")]
pub enum LinkRefusal {
    #[error("the sender is not a MatrixKV peer")]
    NotAPeer,
    #[error(
        "protocol versions {theirs:#x} and {DEFAULT_PROTOCOL_NUMBER:#x} do not mix: the nodes run different releases"
    )]
    ProtocolMismatch { theirs: u32 },
    #[error("the handshake lacks a node token or an incarnation")]
    MissingIdentity,
    #[error("{theirs} and {ours} do not mix: an address points into another cluster")]
    ClusterMismatch { ours: ClusterId, theirs: ClusterId },
    #[error(
        "{node} came as {incarnation} after {highest} was seen: an old copy of its data folder, or a late connection"
    )]
    OldIncarnation { node: NodeToken, incarnation: Incarnation, highest: Incarnation },
    #[error("{node} connected to itself as {newer} and {incarnation}: the lower one is an old copy of the data folder")]
    Superseded { node: NodeToken, incarnation: Incarnation, newer: Incarnation },
    #[error("this socket does not serve {0:?} connections: an address and its use do not match")]
    WrongChannel(Channel),
    #[error("received a message before the handshake")]
    NoHello,
    #[error("the peer changed its identity or channel after the handshake")]
    InconsistentHello,
    #[error(
        "an envelope from {from} {from_incarnation} to {to_incarnation} came over a connection between other incarnations"
    )]
    MisdirectedEnvelope { from: NodeToken, from_incarnation: Incarnation, to_incarnation: Incarnation },
    #[error("a frame of {bytes} bytes; at most {bytes_max} are taken")]
    TooLong { bytes: u64, bytes_max: u64 },
    #[error("frame checksum mismatch")]
    ChecksumMismatch,
    #[error("malformed frame: {0}")]
    Malformed(String),
}

/// Validates the peer's hello, for a connection that may carry one of `channels`.
pub fn check_hello(ours: &Identity, theirs: &Hello, channels: &[Channel]) -> Result<(), LinkRefusal> {
    let Hello { protocol, identity, channel } = theirs;
    check_protocol(*protocol)?;
    if identity.node.is_none() || identity.incarnation.is_none() {
        return Err(LinkRefusal::MissingIdentity);
    }
    check_same_cluster(ours, identity)?;
    if !channels.contains(channel) {
        return Err(LinkRefusal::WrongChannel(*channel));
    }
    check_not_cloned_data_dir(ours, identity)
}

/// Fails if the two nodes belong to different clusters. A node without a cluster may connect to any cluster in order to
/// join it.
pub(super) fn check_same_cluster(ours: &Identity, theirs: &Identity) -> Result<(), LinkRefusal> {
    if ours.cluster.is_none() || theirs.cluster.is_none() || ours.cluster == theirs.cluster {
        return Ok(());
    }
    Err(LinkRefusal::ClusterMismatch { ours: ours.cluster, theirs: theirs.cluster })
}

/// Fails if the peer has this node's token (the id of its data directory) but a different incarnation (start count).
/// The one with the lower incarnation then runs on a copy of the data directory. Equal incarnations are accepted,
/// because a node may connect to itself.
fn check_not_cloned_data_dir(ours: &Identity, theirs: &Identity) -> Result<(), LinkRefusal> {
    let Identity { node, incarnation, .. } = *theirs;
    match ours.node == node {
        true if incarnation < ours.incarnation => {
            Err(LinkRefusal::OldIncarnation { node, incarnation, highest: ours.incarnation })
        }
        true if incarnation > ours.incarnation => {
            Err(LinkRefusal::Superseded { node, incarnation: ours.incarnation, newer: incarnation })
        }
        _ => Ok(()),
    }
}
