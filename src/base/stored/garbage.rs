//! The key encoding of the garbage table, which lists ranges of rows to be deleted. A key consists of a shard id and a
//! replica id. Two reserved replica ids mark rows that do not come from a destroyed replica.

use crate::types::{ReplicaId, ShardId};

/// The reserved replica id that encodes [`GarbageOrigin::Unowned`].
const UNOWNED_ROWS_REPLICA_ID: ReplicaId = ReplicaId(u64::MAX);
/// The reserved replica id that encodes [`GarbageOrigin::UnfinishedSnapshot`].
const UNFINISHED_SNAPSHOT_REPLICA_ID: ReplicaId = ReplicaId(u64::MAX - 1);

/// The origin of a shard's garbage rows. The variants are declared in the order of their encoded keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum GarbageOrigin {
    /// The rows belonged to this replica, which was destroyed.
    Replica(ReplicaId),
    /// An incoming raft snapshot is writing the rows in place, or was doing so until it was aborted.
    UnfinishedSnapshot,
    /// The rows belong to no replica any more, for example because their replica missed a split by installing a
    /// snapshot. They do not block new replicas in their key range. They are deleted by the store's cleanup of all
    /// unowned keys, which waits for a grace period after a restart.
    Unowned,
}

/// Encodes a key of the garbage table.
pub fn encode_garbage_key(shard: ShardId, origin: GarbageOrigin) -> Vec<u8> {
    let replica = match origin {
        GarbageOrigin::Replica(replica) => replica,
        GarbageOrigin::UnfinishedSnapshot => UNFINISHED_SNAPSHOT_REPLICA_ID,
        GarbageOrigin::Unowned => UNOWNED_ROWS_REPLICA_ID,
    };
    [shard.0.to_be_bytes(), replica.0.to_be_bytes()].concat()
}

/// Decodes a key of the garbage table into a shard id and the source of the garbage rows, such as a destroyed replica
/// or an unfinished snapshot. Returns `None` if the key is malformed.
pub fn parse_garbage_key(key: &[u8]) -> Option<(ShardId, GarbageOrigin)> {
    let (&[shard, replica], []) = key.as_chunks() else { return None };
    let origin = match ReplicaId(u64::from_be_bytes(replica)) {
        UNFINISHED_SNAPSHOT_REPLICA_ID => GarbageOrigin::UnfinishedSnapshot,
        UNOWNED_ROWS_REPLICA_ID => GarbageOrigin::Unowned,
        replica => GarbageOrigin::Replica(replica),
    };
    Some((ShardId(u64::from_be_bytes(shard)), origin))
}
