//! Shard descriptors, which hold a shard's key range, replicas and epoch.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::{Epoch, KeyRange, ReplicaId, ShardId, StoreId};

/// Whether a replica counts toward quorums.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum PeerRole {
    /// The replica votes in elections, and counts toward quorums.
    Voter,
    /// The replica only receives the log, and is promoted to voter once it has caught up.
    Learner,
}

/// One replica of a shard and the store that it lives on.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Peer {
    /// The replica's id.
    pub replica: ReplicaId,
    /// The store that hosts the replica.
    pub store: StoreId,
    /// Whether the replica is a voter or a learner.
    pub role: PeerRole,
}

impl fmt::Debug for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let learner = if self.role == PeerRole::Learner { " learner" } else { "" };
        write!(f, "{}@{}{learner}", self.replica, self.store)
    }
}

/// A shard's descriptor. Only commands in the shard's own raft log change it. Everyone else holds a copy that may be
/// stale, which the [`Epoch`] reveals.
#[derive(Clone, Default, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Shard {
    /// The shard's id.
    pub id: ShardId,
    /// The key range that the shard owns.
    pub range: KeyRange,
    /// The version of the shard's membership and key range.
    pub epoch: Epoch,
    /// The shard's replicas, at most one on each store.
    pub peers: Vec<Peer>,
}

impl Shard {
    /// Returns the shard's replica with the given id, if any.
    pub fn peer(&self, replica: ReplicaId) -> Option<&Peer> {
        self.peers.iter().find(|peer| peer.replica == replica)
    }

    /// Returns the shard's replica on the given store, if any.
    pub fn peer_on(&self, store: StoreId) -> Option<&Peer> {
        self.peers.iter().find(|peer| peer.store == store)
    }

    /// Returns the replicas that are voters.
    pub fn voters(&self) -> impl Iterator<Item = &Peer> {
        self.peers.iter().filter(|peer| peer.role == PeerRole::Voter)
    }
}

/// Routing information for a shard: its descriptor and its leader, as far as the sender knows them.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ShardRoute {
    /// The shard's descriptor.
    pub shard: Shard,
    /// The shard's leader, if known.
    pub leader: Option<Peer>,
    /// The leader's term. If two routes have the same epoch, the one with the higher term is newer.
    pub term: u64,
}
