//! The messages with which stores confirm leadership for linearizable reads, batched across shards.

use serde::{Deserialize, Serialize};

use crate::types::{Incarnation, ReplicaId, ShardId};

/// A request to confirm the leadership of one shard for a read, or the response to such a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeadershipCheckMessage {
    /// The shard whose leadership is being confirmed.
    pub shard: ShardId,
    /// The sending replica.
    pub from: ReplicaId,
    /// The receiving replica.
    pub to: ReplicaId,
    /// The raft term of the requesting replica.
    pub term: u64,
    /// Uniquely identifies the confirmation round: the current run of the requesting node, and its round counter.
    pub round_id: (Incarnation, u64),
    /// Whether this message is a request or a response, and which response.
    pub kind: LeadershipCheckKind,
}

/// The kind of request or response in a [`LeadershipCheckMessage`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeadershipCheckKind {
    /// From a leader, requests that a voter confirm that it is in the same term. From a voter, requests a read index
    /// from the leader.
    Request,
    /// The voter confirms that it is in the leader's term.
    TermConfirmed,
    /// The leader's response to a follower read. Sent if the leader and the requesting voter form a quorum in this
    /// term, so that no heartbeat round is needed.
    ReadIndex {
        /// The log index that the follower must apply before serving the reads.
        index: u64,
        /// The time on the shard's replicated clock, which measures TTLs, in milliseconds. Zero if the shard has not
        /// started that clock.
        time: u64,
    },
    /// The request is rejected, so the reads must fall back to raft's own read index protocol.
    Refuse,
}
