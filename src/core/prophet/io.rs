//! The inputs, outputs and configuration of the Prophet state machine.

use std::time::Duration;

use crate::{
    config::Config,
    raft::{GroupConfig, LogDivergence},
    types::{ClusterId, NodeToken, ReplicaId, TraceEvent},
    wire::{JoinReply, JoinRequest, MemberInfo, ProphetReply, ProphetRequest, RaftMessage},
};

/// An opaque handle for the sender of a request. The driver uses it to route the response.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash)]
pub struct ReplyTicket(pub u64);

/// An input to the Prophet state machine.
#[derive(Debug)]
pub enum Input {
    /// A tick of raft's logical clock.
    Tick,
    /// A raft message from another member.
    Raft {
        /// The sender's cluster id, or the null id if the sender has not joined a cluster yet.
        cluster: ClusterId,
        /// The sending member, with its current addresses.
        from: Option<Box<MemberInfo>>,
        /// The raft message.
        message: RaftMessage,
    },
    /// A request from a store or a router.
    Request {
        /// The handle for routing the response.
        ticket: ReplyTicket,
        /// Identifies the sender's data directory. Taken from the connection handshake.
        node: NodeToken,
        /// The request body.
        request: ProphetRequest,
    },
    /// A node's request to become a member of Prophet.
    Join {
        /// The handle for routing the response.
        ticket: ReplyTicket,
        /// The join request.
        request: JoinRequest,
    },
    /// An address announcement from a member that knows no leader.
    AddressAnnouncement {
        /// The announcing member, with its current addresses.
        from: Box<MemberInfo>,
        /// Whether the announcement was forwarded by a third member.
        is_forwarded: bool,
    },
    /// A notice from another member that the given replica was removed from the group.
    MemberRemovedNotice(ReplicaId),
    /// A notice from another member that the given replica of Prophet's group was replaced. The node that ran that
    /// replica may join the group again.
    MemberReplacedNotice(ReplicaId),
    /// A node of another cluster sent a raft message to this member's peer address, which means that the other cluster
    /// counts this node as a member.
    MessageFromForeignCluster(ClusterId),
    /// Transfers the leadership away because the node is shutting down.
    TransferLeader,
    /// Retries the leadership transfer during shutdown, unless one is in progress. Retries at most twice.
    RetryLeaderTransfer,
}

impl Input {
    /// Returns the payload size in bytes for inputs that can be large, and 0 for all others.
    pub fn payload_bytes(&self) -> usize {
        match self {
            Input::Raft { message, .. } => message.message.len(),
            _ => 0,
        }
    }
}

/// An outgoing message from Prophet.
#[derive(Debug, PartialEq)]
pub enum OutgoingMessage {
    /// A raft message to another member.
    Raft {
        /// The recipient's peer address.
        address: String,
        /// The sending member, with its current addresses. `None` until that member appears in its own copy of
        /// Prophet's metadata.
        from: Option<Box<MemberInfo>>,
        /// The raft message.
        message: RaftMessage,
    },
    /// An address announcement of a member that knows no leader. Sent to one of the configured `join_addresses`, or
    /// forwarded to the leader.
    AnnounceAddresses {
        /// The recipient's peer address.
        address: String,
        /// The announcing member, with its current addresses.
        from: Box<MemberInfo>,
        /// Whether this member is forwarding another member's announcement.
        is_forwarded: bool,
    },
    /// Notifies a replica that it was removed.
    MemberRemovedNotice {
        /// The removed replica's peer address.
        address: String,
        /// The removed replica's id.
        id: ReplicaId,
    },
    /// Notifies a replica that it was removed from Prophet's raft group, and that its node should join again as a new
    /// member.
    MemberReplacedNotice {
        /// The replaced replica's peer address.
        address: String,
        /// The replaced replica's id.
        id: ReplicaId,
    },
    /// The response to a request.
    Reply {
        /// The handle of the request, for routing the response.
        ticket: ReplyTicket,
        /// The response body.
        reply: ProphetReply,
    },
    /// The response to a join request.
    JoinReply {
        /// The handle of the request, for routing the response.
        ticket: ReplyTicket,
        /// The response body.
        reply: JoinReply,
    },
}

/// The reason why a member has stopped participating in Prophet's group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberExitReason {
    /// The member was permanently removed from the group.
    Removed,
    /// This Prophet member was replaced by a member with another data directory, or was dropped from the group when
    /// Prophet recovered from a quorum loss. Its node joins Prophet again under a new member id.
    Replaced,
    /// The node belongs to the cluster with this id, but this member is part of a second, small cluster that was
    /// bootstrapped by mistake.
    BootstrappedSecondCluster(ClusterId),
    /// The member's log has diverged from the leader's.
    LogDiverged(LogDivergence),
    /// The member has joined a cluster that runs an older release.
    ClusterRunsOlderRelease,
}

/// The output of one [`Prophet::ready`](super::Prophet::ready) call, which also fills a write batch for the driver to
/// commit.
#[derive(Debug, Default)]
pub struct ProphetReady {
    /// Messages that may be sent before the write batch of the same `ready` call is committed.
    pub send_before_commit: Vec<OutgoingMessage>,
    /// Messages that must not be sent until the write batch of the same `ready` call is committed.
    pub send_after_commit: Vec<OutgoingMessage>,
    /// Trace events for the simulator.
    pub trace_events: Vec<TraceEvent>,
}

/// The local configuration of one member. For the replicated cluster settings, see
/// [`MetaMachine::settings`](super::MetaMachine::settings).
#[derive(Clone, Debug)]
pub struct ProphetConfig {
    /// The configuration of Prophet's raft group.
    pub raft_group: GroupConfig,
    /// This member's peer address, client URL and RPC address. `None` keeps the addresses stored in the metadata.
    pub own_addresses: Option<[String; 3]>,
    /// Peer addresses to which this member announces itself while it knows no leader.
    pub join_addresses: Vec<String>,
    /// The keys at which the first shard is split when it is created.
    pub initial_split_keys: Vec<Vec<u8>>,
    /// The configured interval between store heartbeats. It is shortened if necessary, so that several heartbeats are
    /// sent before an unreachable replica is replaced.
    pub store_heartbeat_interval: Duration,
    /// The configured interval between shard heartbeats. It is shortened if necessary, so that several heartbeats are
    /// sent before an unreachable replica is replaced.
    pub shard_heartbeat_interval: Duration,
    /// Whether only the cluster's own nodes can reach the inter-node ports, either because of TLS or because the
    /// administrator has declared the network trusted.
    pub is_peer_network_trusted: bool,
    /// The token hash of the administrator that is created if the cluster has no users.
    pub first_admin_token_hash: Option<[u8; 32]>,
}

impl ProphetConfig {
    /// Builds Prophet's configuration from the node's.
    pub fn new(config: &Config) -> ProphetConfig {
        ProphetConfig {
            // Prophet always has heartbeats to handle, so its group never quiesces. The leader broadcasts each new
            // commit index immediately, because a follower that becomes leader responds from its applied state, which
            // should be fresh.
            raft_group: GroupConfig { quiesce_after_ticks: 0, broadcasts_commit: true, ..GroupConfig::new(config) },
            own_addresses: config.prophet.prophet_node.then(|| {
                let prophet = &config.prophet;
                let client_url = prophet.embed_etcd.advertise_client_urls.clone();
                [config.peer_address(), client_url, prophet.rpc_advertise_addr.clone()]
            }),
            join_addresses: config.join_addresses(),
            initial_split_keys: config.prophet.initial_split_keys.iter().map(|key| key.as_bytes().to_vec()).collect(),
            store_heartbeat_interval: config.replication.store_heartbeat_duration,
            shard_heartbeat_interval: config.replication.shard_heartbeat_duration,
            is_peer_network_trusted: config.security.trusts_peers(),
            first_admin_token_hash: config.security.first_admin,
        }
    }
}

/// The state of Prophet's group that a member publishes to the other tasks of its node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProphetStatus {
    /// The cluster id.
    pub cluster: ClusterId,
    /// The leader's replica id, or the null id if no leader is known.
    pub leader: ReplicaId,
    /// All members of Prophet's group.
    pub members: Vec<MemberInfo>,
}
