//! The start of a connection. Each side sends a [`Hello`], and [`judge`] decides whether the other node is accepted. An
//! old copy of a data folder is accepted too, so that admission can tell it what it is.

use serde::{Deserialize, Serialize};

use crate::{
    env::{Channel, Identity, SharedIdentity},
    types::{ClusterId, ClusterVersion, Incarnation, NodeToken},
    wire,
};

/// The first bytes of every hello.
pub(super) const MAGIC: [u8; 8] = *b"MATRIXKV";

/// The protocol of a usual hello. Releases up to 0.1.7 send it, and refuse any other.
pub const PROTOCOL: u32 = protocol(ClusterVersion::FIRST);

/// The protocol of a node that shuts older builds out. Those can send no envelope before they have accepted a hello.
const PROTOCOL_AFTER_MIGRATION: u32 = protocol(ClusterVersion::OLDEST);

/// The cluster version that the other side must know is in the upper part, and the version of the messages in the lower.
const fn protocol(needed: ClusterVersion) -> u32 {
    ((needed.0 as u32) << 8) | wire::VERSION as u32
}

/// Fails unless this build can talk to a node whose hello has the protocol `theirs`.
pub(super) fn check_protocol(theirs: u32) -> Result<(), Refusal> {
    let mut known = (ClusterVersion::FIRST.0..=ClusterVersion::BUILD.0).map(ClusterVersion).map(protocol);
    if known.any(|protocol| protocol == theirs) { Ok(()) } else { Err(Refusal::Protocol { theirs }) }
}

/// The first frame of each side.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Hello {
    /// The protocol of the sender, usually [`PROTOCOL`].
    pub protocol: u32,
    /// The sender.
    pub identity: Identity,
    /// The channel of the connection.
    pub channel: Channel,
}

impl Hello {
    /// The hello of this build.
    pub fn new(identity: Identity, channel: Channel) -> Self {
        Self { protocol: PROTOCOL, identity, channel }
    }

    /// The present hello of this node.
    pub fn of(own: &SharedIdentity, channel: Channel) -> Self {
        let protocol = if own.shuts_out_old_builds() { PROTOCOL_AFTER_MIGRATION } else { PROTOCOL };
        Self { protocol, identity: own.get(), channel }
    }

    /// Whether the same node may send this after `before`: it may learn its cluster and its store, each once.
    pub(super) fn may_follow(&self, before: &Hello) -> bool {
        let (new, old) = (&self.identity, &before.identity);
        self.channel == before.channel
            && (new.node, new.incarnation) == (old.node, old.incarnation)
            && (old.cluster.is_none() || old.cluster == new.cluster)
            && (old.store.is_none() || old.store == new.store)
    }
}

/// The reason for a refusal.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the messages say it")]
pub enum Refusal {
    #[error("the sender is not a MatrixKV peer")]
    NotAPeer,
    #[error("protocol versions {theirs:#x} and {PROTOCOL:#x} do not mix: the nodes run different releases")]
    Protocol { theirs: u32 },
    #[error("the hello names no data folder or no incarnation")]
    Nameless,
    #[error("{theirs} and {ours} do not mix: an address points into another cluster")]
    Cluster { ours: ClusterId, theirs: ClusterId },
    #[error(
        "{node} came as {incarnation} after {highest} was seen: an old copy of its data folder, or a late connection"
    )]
    OldIncarnation { node: NodeToken, incarnation: Incarnation, highest: Incarnation },
    #[error("{node} connected to itself as {newer} and {incarnation}: the lower one is an old copy of the data folder")]
    Superseded { node: NodeToken, incarnation: Incarnation, newer: Incarnation },
    #[error("this socket does not serve {0:?} connections: an address and its use do not match")]
    Channel(Channel),
    #[error("an envelope came before the hello")]
    NoHello,
    #[error("a later hello contradicts the first one")]
    Changed,
    #[error(
        "an envelope from {from} {from_incarnation} to {to_incarnation} came over a connection between other incarnations"
    )]
    Stray { from: NodeToken, from_incarnation: Incarnation, to_incarnation: Incarnation },
    #[error("a frame of {bytes} bytes; at most {bytes_max} are taken")]
    TooLong { bytes: u64, bytes_max: u64 },
    #[error("a frame was damaged on its way")]
    Damaged,
    #[error("a frame does not decode: {0}")]
    Malformed(String),
}

/// Decides whether a node may use a socket for `channels`.
pub fn judge(ours: &Identity, theirs: &Hello, channels: &[Channel]) -> Result<(), Refusal> {
    let Hello { protocol, identity, channel } = theirs;
    check_protocol(*protocol)?;
    if identity.node.is_none() || identity.incarnation.is_none() {
        return Err(Refusal::Nameless);
    }
    same_cluster(ours, identity)?;
    if !channels.contains(channel) {
        return Err(Refusal::Channel(*channel));
    }
    not_our_copy(ours, identity)
}

/// A node without a cluster may connect to any, in order to join it.
pub(super) fn same_cluster(ours: &Identity, theirs: &Identity) -> Result<(), Refusal> {
    if ours.cluster.is_none() || theirs.cluster.is_none() || ours.cluster == theirs.cluster {
        return Ok(());
    }
    Err(Refusal::Cluster { ours: ours.cluster, theirs: theirs.cluster })
}

/// A node may connect to itself, in the same incarnation. Of two incarnations of one folder the lower one is a copy.
fn not_our_copy(ours: &Identity, theirs: &Identity) -> Result<(), Refusal> {
    let Identity { node, incarnation, .. } = *theirs;
    match ours.node == node {
        true if incarnation < ours.incarnation => {
            Err(Refusal::OldIncarnation { node, incarnation, highest: ours.incarnation })
        }
        true if incarnation > ours.incarnation => {
            Err(Refusal::Superseded { node, incarnation: ours.incarnation, newer: incarnation })
        }
        _ => Ok(()),
    }
}
