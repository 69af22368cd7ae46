//! Envelopes between nodes, and what the network reports about them.

use std::{
    collections::BTreeSet,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use crate::{
    config::Limits,
    types::{CallId, ClusterId, Incarnation, NodeToken, StoreId},
    wire::Body,
};

/// The use of a connection. Each channel has connections of its own, so that snapshots never delay heartbeats.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, serde::Serialize, serde::Deserialize, strum::VariantArray,
)]
pub enum Channel {
    /// Raft messages between stores (`addr-raft`).
    Raft,
    /// Snapshots and big entries between stores (`addr-raft`).
    Bulk,
    /// Requests to a store (`addr-client`).
    Client,
    /// Heartbeats and look-ups (`[prophet] rpc-addr`).
    Prophet,
    /// Prophet's own raft traffic, and joins (`peer-urls`).
    Member,
}

impl Channel {
    /// All channels.
    pub const ALL: &[Channel] = <Self as strum::VariantArray>::VARIANTS;

    /// Whether it carries the writes of clients and the commands of administrators.
    pub(crate) fn has_writes(self) -> bool {
        matches!(self, Channel::Client | Channel::Prophet)
    }
}

/// The identity of a node, as in the hello of each connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, serde::Serialize, serde::Deserialize)]
pub struct Identity {
    /// Its cluster; [`ClusterId::NONE`] for "not yet".
    pub cluster: ClusterId,
    /// Its data folder.
    pub node: NodeToken,
    /// Its store; [`StoreId::NONE`] for "not yet".
    pub store: StoreId,
    /// Its incarnation.
    pub incarnation: Incarnation,
}

/// The identity of this node, shared with its network. The node learns its cluster and store after the start.
#[derive(Clone, Debug, Default)]
pub struct SharedIdentity {
    identity: Arc<Mutex<Identity>>,
    /// The number of the last durable batch in each file of the data folder.
    durable: Vec<Arc<AtomicU64>>,
    /// While the folder has `end` batches, envelopes announce `start`.
    hidden: Arc<Mutex<std::ops::Range<u64>>>,
    /// Whether this node's hello is one that builds below [`crate::types::ClusterVersion::OLDEST`] refuse.
    shuts_out_old_builds: Arc<AtomicBool>,
}

impl SharedIdentity {
    /// Begins with `identity`.
    pub fn new(identity: Identity) -> Self {
        Self::with_durable(identity, Vec::new())
    }

    /// As [`Self::new`]. `durable` has the number of the last durable batch in each file of the data folder.
    pub fn with_durable(identity: Identity, durable: Vec<Arc<AtomicU64>>) -> Self {
        Self { identity: Arc::new(Mutex::new(identity)), durable, ..Self::default() }
    }

    /// The present identity.
    pub fn get(&self) -> Identity {
        *self.identity.lock().expect("no holder panics")
    }

    /// The number of durable batches in the data folder.
    pub(crate) fn batches(&self) -> u64 {
        self.durable.iter().map(|durable| durable.load(Ordering::Acquire)).sum()
    }

    /// The number of batches that envelopes announce: all durable ones, except for hidden ones at the end.
    pub fn durable(&self) -> u64 {
        let batches = self.batches();
        let hidden = self.hidden.lock().expect("no holder panics");
        if batches == hidden.end { hidden.start } else { batches }
    }

    /// The caller has committed a batch that promises nothing, since the folder had `before` batches. If any other batch
    /// has come too, or once one comes, all are announced.
    pub fn hide_batch_after(&self, before: u64) {
        let mut hidden = self.hidden.lock().expect("no holder panics");
        let start = if before == hidden.end { hidden.start } else { before };
        *hidden = start..before + 1;
    }

    /// Whether a node of the cluster may still run a build that must not hear this one.
    pub(crate) fn shuts_out_old_builds(&self) -> bool {
        self.shuts_out_old_builds.load(Ordering::Relaxed)
    }

    /// Sets [`Self::shuts_out_old_builds`].
    pub fn shut_out_old_builds(&self, shuts_out: bool) {
        self.shuts_out_old_builds.store(shuts_out, Ordering::Relaxed);
    }

    /// Sets the cluster, once.
    pub fn set_cluster(&self, cluster: ClusterId) {
        let mut identity = self.identity.lock().expect("no holder panics");
        assert!(identity.cluster.is_none() || identity.cluster == cluster, "a node changes its cluster");
        identity.cluster = cluster;
    }

    /// Sets the store, once.
    pub fn set_store(&self, store: StoreId) {
        let mut identity = self.identity.lock().expect("no holder panics");
        assert!(identity.store.is_none() || identity.store == store, "a node changes its store");
        identity.store = store;
    }
}

/// An address to listen at.
#[derive(Clone, Debug)]
pub struct Listen {
    /// `host:port`.
    pub address: String,
    /// The channels that are accepted here.
    pub channels: Vec<Channel>,
}

impl Listen {
    pub(crate) fn has_writes(&self) -> bool {
        self.channels.iter().any(|channel| channel.has_writes())
    }
}

/// Limits of a network, from the configuration.
#[derive(Clone, Copy, Debug)]
pub struct NetworkLimits {
    /// Envelopes that wait for one peer and channel. More are dropped, and reported.
    pub queue_messages_max: usize,
    /// Bytes that wait for one peer and channel.
    pub queue_bytes_max: u64,
    /// Bytes of the longest frame. A longer one ends the connection.
    pub frame_bytes_max: u64,
    /// Events that wait for the node.
    pub events_max: usize,
    /// Accepted connections, over all addresses.
    pub connections_max: usize,
}

impl From<&Limits> for NetworkLimits {
    fn from(limits: &Limits) -> Self {
        NetworkLimits {
            queue_messages_max: limits.peer_queue_messages_max,
            queue_bytes_max: limits.queue_bytes_max(),
            frame_bytes_max: limits.frame_bytes_max,
            events_max: limits.inbox_messages_max,
            connections_max: limits.connections_max,
        }
    }
}

/// The options of a network.
#[derive(Clone, Debug)]
pub struct NetworkSetup {
    /// The identity of this node.
    pub identity: SharedIdentity,
    /// The addresses to listen at.
    pub listen: Vec<Listen>,
    /// The limits.
    pub limits: NetworkLimits,
}

/// The sender of an envelope.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Sender {
    /// The identity in its hello.
    pub identity: Identity,
    /// The envelope's number.
    pub seq: u64,
    /// The number of durable batches in the sender's data folder.
    pub durable: u64,
}

/// The way back to the sender of an envelope.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Via {
    /// A connection that this node dialled.
    Dialled {
        /// The channel.
        channel: Channel,
        /// `host:port`.
        address: String,
    },
    /// A connection that this node accepted, by its number.
    Accepted(u64),
}

/// Sends envelopes. Cheap to clone. No call waits: an envelope that does not fit into its queue is dropped, and
/// [`NetworkEvent::Dropped`] reports it if a caller may be waiting for an answer.
pub trait Network: Clone + Send + Sync + 'static {
    /// Sends `body` to the node at `address` over this node's connection for `channel`. The network connects and
    /// reconnects by itself, and resolves the name each time.
    fn send(&self, channel: Channel, address: &str, body: Body);

    /// Takes back the request `call`, which [`Self::send`] got for the same channel and address. True if it was still
    /// waiting for its connection: it will never be sent, and no [`NetworkEvent::Dropped`] reports it.
    fn withdraw(&self, channel: Channel, address: &str, call: CallId) -> bool;

    /// Sends `body` back to the sender of an envelope. It is lost if that connection is gone.
    fn reply(&self, via: &Via, body: Body);

    /// Takes no more requests, and resolves when their senders know which ones it has taken. Raft's messages still
    /// pass, so that the last writes can commit.
    fn leave(&self) -> impl Future<Output = ()> + Send {
        async {}
    }

    /// The addresses that this node wants to reach and cannot, ordered by channel and address.
    fn failures(&self) -> Vec<LinkFailure> {
        Vec::new()
    }

    /// Reads what the next node of the other cluster `cluster` has to say on [`Channel::Member`], before it is refused.
    /// [`NetworkEvent::CalledAsMember`] reports a raft message.
    #[doc(hidden)]
    fn overhear(&self, _cluster: ClusterId) {}

    /// Takes the verdict on `node`, which answers over the dialled connection to `address`. Unless it is the expected
    /// one the connection is closed, so that the name is resolved again for the next envelope.
    fn judge_peer(&self, _channel: Channel, _address: &str, _node: NodeToken, _verdict: PeerVerdict) {}
}

/// Whether a dialled connection leads to the node that is meant. The network cannot know that.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerVerdict {
    /// It does.
    Expected,
    /// No node is known to have that address.
    Unknown,
    /// Another node has that address. This is a [`LinkFailure`].
    Wrong {
        /// The cause in words.
        why: String,
        /// Whether that node has a new data folder, and is no store yet.
        has_new_folder: bool,
    },
}

/// An address that a node has messages for, and no working connection to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LinkFailure {
    /// The channel.
    pub channel: Channel,
    /// `host:port`.
    pub address: String,
    /// The cause of the last failed try, in words for administrators.
    pub why: String,
    /// The time since the first of the tries that failed in a row.
    pub lasted: Duration,
    /// Whether a node answers there that has a new data folder, and is no store yet.
    pub has_new_folder: bool,
}

impl LinkFailure {
    /// The addresses of those `failures` at which a node with a new data folder answers.
    pub(crate) fn new_folders(failures: &[LinkFailure]) -> Vec<String> {
        failures.iter().filter(|link| link.has_new_folder).map(|link| link.address.clone()).collect()
    }
}

/// The writes that have left over one connection.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SentWrites {
    /// The last ones.
    pub last: BTreeSet<CallId>,
    /// No earlier one has a higher number.
    pub earlier_max: CallId,
}

impl SentWrites {
    /// Whether the write `call` may be one of them.
    pub fn may_have(&self, call: CallId) -> bool {
        call <= self.earlier_max || self.last.contains(&call)
    }
}

/// A report of the network to the node.
#[derive(Debug)]
pub enum NetworkEvent {
    /// An envelope arrived, and passed the checks of version, checksum, cluster and incarnation.
    Message {
        /// The channel.
        channel: Channel,
        /// The sender.
        sender: Sender,
        /// The way back.
        via: Via,
        /// The message.
        body: Body,
    },
    /// A dialled connection is open, and the peer is accepted.
    PeerUp {
        /// The channel.
        channel: Channel,
        /// The address that was dialled.
        address: String,
        /// The peer.
        peer: Identity,
    },
    /// A dialled connection broke. Its last envelopes may or may not have arrived, and answers to them will not come.
    PeerLost {
        /// The channel.
        channel: Channel,
        /// The address that was dialled.
        address: String,
        /// The writes among those envelopes. Any other write is still queued, or gets an event of its own.
        writes: SentWrites,
    },
    /// After a dialled connection broke, no new one could be opened: the peer's process has probably ended. A network
    /// may know nothing of this.
    PeerGone {
        /// The channel.
        channel: Channel,
        /// The address that was dialled.
        address: String,
    },
    /// An envelope was never sent: it did not happen. The queue was full, or there was no connection for too long.
    Dropped {
        /// The channel.
        channel: Channel,
        /// The receiver's address.
        address: String,
        /// The message.
        body: Body,
    },
    /// These requests were sent to a node that stops, and it has not taken them: they did not happen.
    NotTaken {
        /// Their calls.
        calls: Vec<CallId>,
    },
    /// This node has no cluster yet, and a node of an existing cluster connected. So this node may have to join that
    /// one instead of founding another.
    Contact {
        /// The other node.
        peer: Identity,
    },
    /// A node of another cluster has sent a raft message of Prophet, so its members include one at this address.
    #[doc(hidden)]
    CalledAsMember {
        /// The other node.
        peer: Identity,
    },
    /// A connection was refused by one of the two sides.
    Refused {
        /// The identity in the other side's hello, if it sent one.
        peer: Option<Identity>,
        /// The other side's address, for logs.
        address: String,
        /// The channels of the accepting socket; empty if this node dialled.
        channels: Vec<Channel>,
        /// The reason: another cluster, another version, an old copy of a data folder.
        why: String,
    },
}
