//! The types that a node exchanges with its [`Transport`](super::Transport), which carries envelopes between nodes:
//! identities, channels, limits and events.

use std::{
    collections::BTreeSet,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use matrixkv_base::{
    config::Limits,
    types::{CallId, ClusterId, Incarnation, NodeToken, StoreId},
    wire::Body,
};

/// The class of traffic on a connection. Each channel has its own connections, so that snapshots never delay
/// heartbeats.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, serde::Serialize, serde::Deserialize, strum::VariantArray,
)]
pub enum Channel {
    /// Raft messages between stores (`addr-raft`).
    Raft,
    /// Raft snapshots and large entries between stores (`addr-raft`).
    Bulk,
    /// Requests to a store (`addr-client`).
    Client,
    /// Heartbeats and lookups sent to Prophet (`[prophet] rpc-addr`).
    Prophet,
    /// Raft messages between Prophet members, and join requests (`peer-urls`).
    Member,
}

impl Channel {
    /// All channels.
    pub const ALL: &[Channel] = <Self as strum::VariantArray>::VARIANTS;

    /// Returns whether this channel carries client writes or admin commands.
    pub fn carries_writes(self) -> bool {
        matches!(self, Channel::Client | Channel::Prophet)
    }
}

/// The identity of a node, which it sends in the hello frame at the start of each connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, serde::Serialize, serde::Deserialize)]
pub struct Identity {
    /// The node's cluster, or [`ClusterId::NONE`] if it has not joined one yet.
    pub cluster: ClusterId,
    /// The token that identifies the node's data directory.
    pub node: NodeToken,
    /// The node's store id, or [`StoreId::NONE`] if it has not registered yet.
    pub store: StoreId,
    /// The node's incarnation, which increases with each start.
    pub incarnation: Incarnation,
}

/// This node's identity, shared between the node and its transport. It is mutable because a new node learns its cluster
/// and store ids only after it has started.
#[derive(Clone, Debug, Default)]
pub struct SharedNodeIdentity {
    identity: Arc<Mutex<Identity>>,
    /// The number of the last durable write batch, for each engine file in the data directory.
    durable_batch_counters: Vec<Arc<AtomicU64>>,
    /// Recent write batches that this node does not announce to its peers yet, so that idle nodes do not keep each
    /// other writing; see [`Self::omit_batch_from_announced_count`]. Each outgoing envelope carries the node's count of
    /// durable batches. While the real count equals this range's `end`, envelopes carry its `start` instead.
    unannounced_write_batches: Arc<Mutex<std::ops::Range<u64>>>,
    /// Whether this node locks out old builds. If so, it sends a hello that every build older than
    /// [`matrixkv_base::types::ClusterVersion::OLDEST_SUPPORTED`] rejects.
    locks_out_old_builds: Arc<AtomicBool>,
}

impl SharedNodeIdentity {
    /// Creates a shared identity for a process without a data directory. Its envelopes report zero durable write
    /// batches.
    pub fn new(identity: Identity) -> Self {
        Self::with_durable_batch_counters(identity, Vec::new())
    }

    /// Wraps a node's `identity` for sharing with its transport. `durable_batch_counters` holds the number of the last
    /// durable write batch for each engine file in the data directory.
    pub fn with_durable_batch_counters(identity: Identity, durable_batch_counters: Vec<Arc<AtomicU64>>) -> Self {
        Self { identity: Arc::new(Mutex::new(identity)), durable_batch_counters, ..Self::default() }
    }

    /// Returns this node's current identity.
    pub fn get(&self) -> Identity {
        *self.identity.lock().expect("lock poisoned")
    }

    /// Returns the total number of durable write batches in the data directory.
    pub fn durable_batch_count(&self) -> u64 {
        self.durable_batch_counters.iter().map(|counter| counter.load(Ordering::Acquire)).sum()
    }

    /// Returns the count of write batches that this node announces in its outgoing messages. Peers remember it, and
    /// treat a data directory that later announces a lower count as a stale copy. All durable batches are counted,
    /// except the latest ones if [`Self::omit_batch_from_announced_count`] left them out.
    pub fn announced_batch_count(&self) -> u64 {
        let batches = self.durable_batch_count();
        let unannounced = self.unannounced_write_batches.lock().expect("lock poisoned");
        if batches == unannounced.end { unannounced.start } else { batches }
    }

    /// Leaves the write batch that the caller has just committed out of the count of batches that this node announces
    /// in its outgoing messages. Without this, idle nodes would keep each other writing: a peer persists every count
    /// that it receives, that write raises the peer's own count, and this node persists the new count in turn.
    ///
    /// `before` is the count before the caller's commit. No peer may depend on the omitted batch being durable. As soon
    /// as any other batch is committed, all batches are announced.
    pub fn omit_batch_from_announced_count(&self, before: u64) {
        let mut unannounced = self.unannounced_write_batches.lock().expect("lock poisoned");
        let start = if before == unannounced.end { unannounced.start } else { before };
        *unannounced = start..before + 1;
    }

    /// Returns whether this node sends a hello that releases before 0.1.7 reject. It does so while another node of the
    /// cluster may still run such a release, which must not receive messages from this build.
    pub fn locks_out_old_builds(&self) -> bool {
        self.locks_out_old_builds.load(Ordering::Relaxed)
    }

    /// Sets whether this node sends a hello that releases before 0.1.7 reject.
    pub fn set_locks_out_old_builds(&self, locks_out: bool) {
        self.locks_out_old_builds.store(locks_out, Ordering::Relaxed);
    }

    /// Sets the cluster id. Panics if a different one is already set.
    pub fn set_cluster(&self, cluster: ClusterId) {
        let mut identity = self.identity.lock().expect("lock poisoned");
        assert!(identity.cluster.is_none() || identity.cluster == cluster, "the node's cluster id must not change");
        identity.cluster = cluster;
    }

    /// Sets the store id. Panics if a different one is already set.
    pub fn set_store(&self, store: StoreId) {
        let mut identity = self.identity.lock().expect("lock poisoned");
        assert!(identity.store.is_none() || identity.store == store, "the node's store id must not change");
        identity.store = store;
    }
}

/// An address at which the transport listens, and the channels that it serves there.
#[derive(Clone, Debug)]
pub struct ListenAddress {
    /// The address to bind, as `host:port`.
    pub address: String,
    /// The channels accepted at this address.
    pub channels: Vec<Channel>,
}

impl ListenAddress {
    /// Returns whether any channel that is served at this address carries client writes or admin commands.
    pub fn accepts_write_requests(&self) -> bool {
        self.channels.iter().any(|channel| channel.carries_writes())
    }
}

/// The queue, frame and connection limits of a node's transport, taken from the configuration.
#[derive(Clone, Copy, Debug)]
pub struct NetworkLimits {
    /// The maximum number of queued envelopes per peer and channel. Further ones are dropped and reported.
    pub queue_messages_max: usize,
    /// The maximum number of queued bytes per peer and channel.
    pub queue_bytes_max: u64,
    /// The maximum frame size in bytes. Receiving a larger frame closes the connection.
    pub frame_bytes_max: u64,
    /// The maximum number of network events queued for the node.
    pub queued_events_max: usize,
    /// The maximum number of inbound connections, across all listen addresses.
    pub connections_max: usize,
}

impl From<&Limits> for NetworkLimits {
    fn from(limits: &Limits) -> Self {
        NetworkLimits {
            queue_messages_max: limits.peer_queue_messages_max,
            queue_bytes_max: limits.send_queue_bytes_max(),
            frame_bytes_max: limits.frame_bytes_max,
            queued_events_max: limits.inbox_messages_max,
            connections_max: limits.connections_max,
        }
    }
}

/// The parameters for starting a [`Transport`](super::Transport).
#[derive(Clone, Debug)]
pub struct NetworkSetup {
    /// The identity of this node.
    pub identity: SharedNodeIdentity,
    /// The addresses to listen at.
    pub listen_addresses: Vec<ListenAddress>,
    /// The queue, frame and connection limits.
    pub limits: NetworkLimits,
}

/// The sender of an envelope.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct EnvelopeSender {
    /// The identity that the sender presented in the connection's handshake.
    pub identity: Identity,
    /// The envelope's sequence number, which is unique until the sender restarts.
    pub seq: u64,
    /// The number of durable write batches in the sender's data directory, from which a stale copy of that directory is
    /// detected.
    pub durable_batch_count: u64,
}

/// The connection on which an envelope arrived, and on which the reply is sent.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum ReplyPath {
    /// An outbound connection, which this node dialled.
    OutboundConnection {
        /// The connection's channel.
        channel: Channel,
        /// The address that was dialled, as `host:port`.
        address: String,
    },
    /// An inbound connection, identified by the number that it was assigned when accepted.
    InboundConnection(u64),
}

/// Whether an outbound connection leads to the intended node. The node decides this from its address book, which the
/// transport cannot see.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerIdentityMatch {
    /// The connected node is the one that is registered at the address.
    Expected,
    /// No known node is registered at the address.
    Unknown,
    /// The address is registered to a different node than the connected one. This counts as a [`LinkFailure`].
    UnexpectedNode {
        /// A human-readable description of how the connected node differs from the node that is registered at the
        /// address.
        reason: String,
        /// Whether the connected node has a new data directory and has not registered as a store yet.
        has_new_data_dir: bool,
    },
}

/// A peer address for which this node has messages but no working connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LinkFailure {
    /// The kind of traffic that the failing connection carries, such as raft messages or client requests.
    pub channel: Channel,
    /// The unreachable address, as `host:port`.
    pub address: String,
    /// The cause of the last failed attempt, as a message for administrators.
    pub reason: String,
    /// The time since the first of the consecutive failed attempts.
    pub failing_for: Duration,
    /// Whether the node at this address has a new data directory and has not registered as a store yet.
    pub has_new_data_dir: bool,
}

impl LinkFailure {
    /// Returns the addresses of those `failures` where the connection reached a node that runs with a new data
    /// directory, instead of the expected one.
    pub fn addresses_with_new_data_dir(failures: &[LinkFailure]) -> Vec<String> {
        failures.iter().filter(|link| link.has_new_data_dir).map(|link| link.address.clone()).collect()
    }
}

/// The write requests that were sent on one connection. The call ids of recent writes are listed. Of older writes, only
/// the highest call id is kept.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SentWriteRequests {
    /// The RPC call ids of the most recent write requests that were sent on the connection.
    pub recent_call_ids: BTreeSet<CallId>,
    /// The highest call id that has been evicted from `recent_call_ids`. Any write whose id is at most this one may
    /// have been sent on the connection.
    pub highest_evicted_call_id: CallId,
}

impl SentWriteRequests {
    /// Returns whether the write request with the id `call` may have been sent on the connection.
    pub fn may_contain(&self, call: CallId) -> bool {
        call <= self.highest_evicted_call_id || self.recent_call_ids.contains(&call)
    }
}

/// An incoming message or a change of connectivity, which the transport reports to the node.
#[derive(Debug)]
pub enum NetworkEvent {
    /// An envelope arrived and passed the checks of its version, checksum and cluster id. It is addressed to the
    /// current run of this node.
    Message {
        /// The channel on which the envelope arrived.
        channel: Channel,
        /// The node that sent the envelope.
        sender: EnvelopeSender,
        /// The connection on which to reply.
        via: ReplyPath,
        /// The envelope's payload, such as a request or a response.
        body: Body,
    },
    /// An outbound connection was established, and the peer's hello was accepted.
    PeerUp {
        /// The kind of traffic that the connection carries.
        channel: Channel,
        /// The address that was dialled.
        address: String,
        /// The identity from the peer's hello.
        peer: Identity,
    },
    /// An outbound connection was lost. Its last envelopes may or may not have arrived, and no responses to them will
    /// follow.
    PeerLost {
        /// The connection's channel.
        channel: Channel,
        /// The address that was dialled.
        address: String,
        /// The write requests that were sent on the lost connection. Any other write request is still queued for
        /// sending, or is reported by a separate event.
        writes: SentWriteRequests,
    },
    /// An outbound connection was lost and reconnecting failed, so the peer's process has probably exited. This event
    /// is best-effort.
    PeerGone {
        /// The channel of the lost connection.
        channel: Channel,
        /// The address that was dialled.
        address: String,
    },
    /// An envelope was never sent, so it had no effect. Either the queue was full, or no connection could be
    /// established in time.
    DroppedBeforeSending {
        /// The channel on which the envelope was to be sent.
        channel: Channel,
        /// The receiver's address.
        address: String,
        /// The message that was dropped.
        body: Body,
    },
    /// A peer that is shutting down did not accept these requests, so they had no effect.
    RequestsNotAccepted {
        /// The call ids of the requests that the peer did not accept.
        calls: Vec<CallId>,
    },
    /// A node of an existing cluster connected while this node has no cluster. This node may have to join that cluster
    /// instead of bootstrapping a new one.
    ContactedByCluster {
        /// The identity of the node that connected.
        peer: Identity,
    },
    /// A node of another cluster sent a Prophet raft message, which proves that its cluster has a member at this node's
    /// address.
    #[doc(hidden)]
    RaftMessageFromOtherCluster {
        /// The identity of the node that sent the message.
        peer: Identity,
    },
    /// A connection was rejected, either by this node or by the peer.
    ConnectionRejected {
        /// The identity from the peer's hello, if it sent one.
        peer: Option<Identity>,
        /// The peer's address, for logging.
        address: String,
        /// The channels served by the listening socket. Empty for an outbound connection.
        channels: Vec<Channel>,
        /// The reason, such as a different cluster, an incompatible version, or a stale copy of a data directory.
        reason: String,
    },
}
