//! Input and output of Prophet.

use std::time::Duration;

use crate::{
    config::Config,
    raft::{Fork, GroupConfig},
    types::{ClusterId, Fact, NodeToken, ReplicaId},
    wire::{JoinReply, JoinRequest, MemberInfo, ProphetReply, ProphetRequest, RaftMessage},
};

/// Names the sender of a request. The driver knows the way back.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash)]
pub struct Ticket(pub u64);

/// An input.
#[derive(Debug)]
pub enum Input {
    /// A tick of raft's clock.
    Tick,
    /// A raft message from another member.
    Raft {
        /// The sender's cluster; none if it belongs to none yet.
        cluster: ClusterId,
        /// The sender with its addresses.
        from: Option<Box<MemberInfo>>,
        /// The message.
        message: RaftMessage,
    },
    /// A request of a store or a router.
    Request {
        /// The sender.
        ticket: Ticket,
        /// The data folder of the sender, from the hello of its connection.
        node: NodeToken,
        /// The request.
        request: ProphetRequest,
    },
    /// A node wants to become a member.
    Join {
        /// The sender.
        ticket: Ticket,
        /// The request.
        request: JoinRequest,
    },
    /// A member that knows no leader sends its addresses.
    Called {
        /// The member.
        from: Box<MemberInfo>,
        /// Whether another member has forwarded this.
        is_passed_on: bool,
    },
    /// Another member says that this replica was removed.
    Removed(ReplicaId),
    /// Another member says that this replica was replaced.
    Replaced(ReplicaId),
    /// A node of another cluster sent a raft message to this member's peer address: it counts this node among its own members.
    CalledFrom(ClusterId),
    /// The node stops: transfer the leadership.
    HandOver,
    /// The node still leads while it stops: try again if no transfer is under way, twice at most.
    KeepHandingOver,
}

impl Input {
    /// The bytes of the inputs that can be long.
    pub fn bytes(&self) -> usize {
        match self {
            Input::Raft { message, .. } => message.message.len(),
            _ => 0,
        }
    }
}

/// An output.
#[derive(Debug, PartialEq)]
pub enum Send {
    /// A raft message to another member.
    Raft {
        /// Its peer address.
        address: String,
        /// This member with its addresses, if it knows its id.
        from: Option<Box<MemberInfo>>,
        /// The message.
        message: RaftMessage,
    },
    /// The addresses of a member that knows no leader, for an address of `join` or for the leader.
    Call {
        /// The peer address.
        address: String,
        /// The member.
        from: Box<MemberInfo>,
        /// Whether this forwards the call of another member.
        is_passed_on: bool,
    },
    /// Notifies a replica that it was removed.
    Removed {
        /// Its peer address.
        address: String,
        /// The replica.
        id: ReplicaId,
    },
    /// Notifies a replica that it was replaced.
    Replaced {
        /// Its peer address.
        address: String,
        /// The replica.
        id: ReplicaId,
    },
    /// The answer to a request.
    Reply {
        /// The sender of the request.
        ticket: Ticket,
        /// The answer.
        reply: ProphetReply,
    },
    /// The answer to a join request.
    JoinReply {
        /// The sender of the request.
        ticket: Ticket,
        /// The answer.
        reply: JoinReply,
    },
}

/// The reason why a member takes part no more.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ended {
    /// It was removed from the group for good.
    Removed,
    /// Another folder has taken its place, or a recovery has dropped it. Its node joins again, under a new id.
    Replaced,
    /// It founded a second cluster beside this one, and no other node has joined it.
    SecondCluster(ClusterId),
    /// Its log differs from its leader's.
    Forked(Fork),
    /// The member has joined a cluster that runs an older release.
    OldCluster,
}

/// The output of a turn.
#[derive(Debug, Default)]
pub struct ProphetReady {
    /// Messages that may leave before the batch is committed.
    pub send_before_commit: Vec<Send>,
    /// Messages that must not leave before the batch is committed.
    pub send_after_commit: Vec<Send>,
    /// Facts for the simulator.
    pub facts: Vec<Fact>,
}

/// The settings of one member. Those of the cluster are in [`MetaMachine::settings`](super::MetaMachine::settings).
#[derive(Clone, Debug)]
pub struct ProphetConfig {
    /// The settings of its raft group.
    pub group: GroupConfig,
    /// This member's peer address, client URL and address for requests. `None` keeps those in the metadata.
    pub addresses: Option<[String; 3]>,
    /// Peer addresses that are called while no leader is known.
    pub join: Vec<String>,
    /// The keys at which the first shard is split when it is created.
    pub initial_split_keys: Vec<Vec<u8>>,
    /// Interval between heartbeats of a store. Down-times may demand a shorter one.
    pub store_heartbeat: Duration,
    /// Interval between heartbeats of a shard. Down-times may demand a shorter one.
    pub shard_heartbeat: Duration,
    /// Whether only the cluster's own nodes can reach the ports between nodes, by TLS or by the administrator's word.
    pub trusts_peers: bool,
    /// The hash of the token of the administrator to add while the cluster has no user.
    pub first_admin: Option<[u8; 32]>,
}

impl ProphetConfig {
    /// From the configuration file.
    pub fn new(config: &Config) -> ProphetConfig {
        ProphetConfig {
            // Prophet always has heartbeats to answer, so its group never goes quiet. A new leader answers from what it
            // has applied, so its followers should not be behind.
            group: GroupConfig { quiet_after_ticks: 0, sends_commits: true, ..GroupConfig::new(config) },
            addresses: config.prophet.prophet_node.then(|| {
                let prophet = &config.prophet;
                let client_url = prophet.embed_etcd.advertise_client_urls.clone();
                [config.peer_address(), client_url, prophet.rpc_advertise_addr.clone()]
            }),
            join: config.join_addresses(),
            initial_split_keys: config.prophet.initial_split_keys.iter().map(|key| key.as_bytes().to_vec()).collect(),
            store_heartbeat: config.replication.store_heartbeat_duration,
            shard_heartbeat: config.replication.shard_heartbeat_duration,
            trusts_peers: config.security.trusts_peers(),
            first_admin: config.security.first_admin,
        }
    }
}

/// Prophet's state as a node publishes it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProphetStatus {
    /// The cluster.
    pub cluster: ClusterId,
    /// The leader, if one is known.
    pub leader: ReplicaId,
    /// All members.
    pub members: Vec<MemberInfo>,
}
