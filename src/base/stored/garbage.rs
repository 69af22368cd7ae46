//! The key of a range of garbage is a shard and a replica. Two ids that no replica gets stand for rows of other origins.

use crate::types::{ReplicaId, ShardId};

const SPARED: ReplicaId = ReplicaId(u64::MAX);
const UNFINISHED: ReplicaId = ReplicaId(u64::MAX - 1);

/// Where the rows of a shard's garbage come from. The variants are in the order of their keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Origin {
    /// This replica was destroyed.
    Replica(ReplicaId),
    /// An incoming snapshot writes them in place, or did so until it was given up.
    UnfinishedSnapshot,
    /// A replica that lives on has lost them, or their keys may not be occupied. A start spares them for a while.
    Spared,
}

/// The key in the table of garbage.
pub fn key(shard: ShardId, origin: Origin) -> Vec<u8> {
    let replica = match origin {
        Origin::Replica(replica) => replica,
        Origin::UnfinishedSnapshot => UNFINISHED,
        Origin::Spared => SPARED,
    };
    [shard.0.to_be_bytes(), replica.0.to_be_bytes()].concat()
}

/// The shard and the origin in such a key, if it is one.
pub fn parse_key(key: &[u8]) -> Option<(ShardId, Origin)> {
    let (&[shard, replica], []) = key.as_chunks() else { return None };
    let origin = match ReplicaId(u64::from_be_bytes(replica)) {
        UNFINISHED => Origin::UnfinishedSnapshot,
        SPARED => Origin::Spared,
        replica => Origin::Replica(replica),
    };
    Some((ShardId(u64::from_be_bytes(shard)), origin))
}
