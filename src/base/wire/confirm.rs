//! The messages by which stores confirm reads, for many shards at once.
//!

use serde::{Deserialize, Serialize};

use crate::types::{Incarnation, ReplicaId, ShardId};

/// A question about the leadership of one shard, or its answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Confirmation {
    /// The shard.
    pub shard: ShardId,
    /// The sending replica.
    pub from: ReplicaId,
    /// The replica that it is meant for.
    pub to: ReplicaId,
    /// The term of the replica that asks.
    pub term: u64,
    /// The incarnation of the node that asks, and its number for this round. No other round has both.
    pub round: (Incarnation, u64),
    /// The question or the answer.
    pub step: ConfirmStep,
}

/// The content of a [`Confirmation`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ConfirmStep {
    /// A leader asks a voter whether it has the same term. A voter asks its leader for a read index.
    Ask,
    /// The voter has the same term.
    Agree,
    /// The leader and the voter that asks are a majority in this term.
    ReadIndex {
        /// The index that the reads have to see.
        index: u64,
        /// The time of the shard in milliseconds; zero for none.
        time: u64,
    },
    /// The reads have to take raft's own way.
    Refuse,
}
