//! Key encodings for the internal tables.

use super::EngineError;
use crate::types::ShardId;

/// Returns the key of a raft group's row in the `Hard` and `Group` tables.
pub fn group_key(shard: ShardId) -> Vec<u8> {
    group_key_array(shard).to_vec()
}

/// Returns the same bytes as [`group_key`] in an array, which avoids an allocation.
pub(crate) fn group_key_array(shard: ShardId) -> [u8; 8] {
    shard.0.to_be_bytes()
}

/// Decodes the shard id at the start of a key built by [`group_key`] or [`log_key`].
pub fn shard_of(key: &[u8]) -> Result<ShardId, EngineError> {
    let corruption_error = || EngineError::CorruptRow(format!("the key {key:?} does not begin with a shard id"));
    key.first_chunk().map(|shard| ShardId(u64::from_be_bytes(*shard))).ok_or_else(corruption_error)
}

/// Returns the key of a raft entry in the `Log` table. The entries of a group are adjacent and sorted by index.
pub fn log_key(shard: ShardId, index: u64) -> Vec<u8> {
    log_key_array(shard, index).to_vec()
}

/// Returns the same bytes as [`log_key`] in an array, which avoids an allocation.
pub(crate) fn log_key_array(shard: ShardId, index: u64) -> [u8; 16] {
    (u128::from(shard.0) << 64 | u128::from(index)).to_be_bytes()
}

/// Returns the key under which a row of an incoming raft snapshot is staged. The rows of one snapshot are adjacent and
/// sorted by key.
pub fn staged_row_key(stage: u64, key: &[u8]) -> Vec<u8> {
    [&stage.to_be_bytes(), key].concat()
}
