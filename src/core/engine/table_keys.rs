//! The keys of the tables that are not the users' own.

use super::EngineError;
use crate::types::ShardId;

/// The key of a group's row in `Hard` and `Group`.
pub fn group_key(shard: ShardId) -> Vec<u8> {
    shard_key(shard).to_vec()
}

/// As [`group_key`], without an allocation.
pub(crate) fn shard_key(shard: ShardId) -> [u8; 8] {
    shard.0.to_be_bytes()
}

/// The shard at the beginning of a key of [`group_key`] or [`log_key`].
pub fn shard_of(key: &[u8]) -> Result<ShardId, EngineError> {
    let damaged = || EngineError::Damaged(format!("the key {key:?} does not begin with a shard"));
    key.first_chunk().map(|shard| ShardId(u64::from_be_bytes(*shard))).ok_or_else(damaged)
}

/// The key of an entry in `Log`: entries of a group lie together, in order.
pub fn log_key(shard: ShardId, index: u64) -> Vec<u8> {
    entry_key(shard, index).to_vec()
}

/// As [`log_key`], without an allocation.
pub(crate) fn entry_key(shard: ShardId, index: u64) -> [u8; 16] {
    (u128::from(shard.0) << 64 | u128::from(index)).to_be_bytes()
}

/// The key of a staged row. The rows of a snapshot lie together, in order.
pub fn stage_key(stage: u64, key: &[u8]) -> Vec<u8> {
    [&stage.to_be_bytes(), key].concat()
}
