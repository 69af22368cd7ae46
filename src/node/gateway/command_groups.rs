//! Requests that batch several commands of a Redis pipeline. Each is attempted only once, because the sender can fall
//! back to a smaller batch.

use bytes::Bytes;
use matrixkv_base::{
    types::{ShardId, reserved::is_reserved_key},
    wire::{PROGRAM_KEYS_MAX, Program, StepResult, encoded_size_bytes},
};

use super::{Gateway, key_and_size::RequestKeyAndSize};
use crate::{
    error::Error,
    txn::{FastPathSizeLimit, ReadWithoutLocks},
};

impl Gateway {
    /// Returns the shard of each key. All lookups use the same state of the route cache, so equal keys map to the same
    /// shard.
    pub fn shards_of<'a>(&self, keys: impl Iterator<Item = &'a Bytes>) -> Vec<Option<ShardId>> {
        let routes = self.router.routes();
        keys.map(|key| routes.find_before(key).map(|route| route.shard.id)).collect()
    }

    /// Returns whether a command on `key` may be batched with others: the caller has permission, and the key is outside
    /// the etcd layer's range.
    pub fn may_batch_command_on(&self, key: &[u8], is_read: bool) -> bool {
        !is_reserved_key(key) && self.caller.require_key_access(key, is_read).is_ok()
    }

    /// Reads the ascending `keys` in a single attempt, without locks. Each key's flag requests its value. Fails if the
    /// values exceed `bytes_max`.
    pub async fn try_read_without_locks(
        &self,
        keys: &[(Bytes, bool)],
        bytes_max: usize,
    ) -> Result<ReadWithoutLocks, Error> {
        self.check_key_access_and_limits(keys.iter().map(|(key, _)| (key, false)), PROGRAM_KEYS_MAX)?;
        reject_reserved_key(keys.last().map(|(key, _)| key))?;
        let key_and_size = RequestKeyAndSize(keys.first().map(|(key, _)| key.clone()).unwrap_or_default(), 0);
        let bytes = |read: &ReadWithoutLocks| encoded_size_bytes(&read.key_states);
        self.run_with_key_metrics(
            "txn",
            key_and_size,
            bytes,
            self.transactions.read_keys_without_locks(keys, bytes_max),
        )
        .await
    }

    /// Runs `program` in a single attempt, and returns the results of the completed steps. The list is empty after a
    /// conflict or a failed condition. If `is_stepwise` is set, each step is a separate write, and the shard may stop
    /// after any of them.
    pub async fn write_without_retry(&self, program: Program, is_stepwise: bool) -> Result<Vec<StepResult>, Error> {
        let txn = self.transactions.prepare(program, None, FastPathSizeLimit::SingleAttempt, |program, uses| {
            reject_reserved_key(uses.last().map(|(key, _)| *key))?;
            self.check_program(program, uses, PROGRAM_KEYS_MAX)
        })?;
        let key_and_size = RequestKeyAndSize(txn.keys().next().cloned().unwrap_or_default(), txn.program().bytes());
        self.run_with_key_metrics(
            "txn",
            key_and_size,
            encoded_size_bytes,
            self.transactions.run_without_retries(txn, is_stepwise),
        )
        .await
    }
}

/// Rejects a batch with a key in the etcd layer's range, because access to that range is checked only for commands that
/// are sent individually. The range sorts after all other keys, so checking `last_key` is enough.
fn reject_reserved_key(last_key: Option<&Bytes>) -> Result<(), Error> {
    if last_key.is_some_and(|key| is_reserved_key(key)) {
        return Err(Error::invalid("commands on keys in the etcd layer's range cannot be batched"));
    }
    Ok(())
}
