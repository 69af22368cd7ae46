//! Prevents an unavailable shard from blocking keys in healthy shards. If a transaction attempt stalls on one shard
//! while it holds locks in others, it releases those locks, and waits without them until it can proceed. Later attempts
//! of this node that involve the unavailable shard also wait for it before they take any lock.

use std::{collections::BTreeMap, sync::Mutex, time::Duration};

use bytes::Bytes;
use matrixkv_base::{
    mutex::lock,
    types::{Instant, ShardId},
    wire::{Op, Read, ReadDetail},
};
use matrixkv_env::within;

use crate::{error::Error, router::Router};

/// The interval at which a pending lock request checks whether it is blocked by a shard that is down or by a stuck
/// lock.
const STALL_CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// How long a shard may fail to respond before it is considered down.
pub(super) const SHARD_DOWN_TIMEOUT: Duration = Duration::from_millis(500);
/// How long another transaction may hold a lock before it is considered stuck, which happens while the shard of its
/// primary lock is down.
const STUCK_LOCK_TIMEOUT: Duration = Duration::from_millis(1200);
/// How long a shard stays marked as down after a transaction last needed it. The mark must expire, since the shard may
/// have been merged away.
const SHARD_DOWN_MARK_TTL: Duration = Duration::from_secs(60);
/// The maximum number of shards that `LockStallDetector` remembers as down.
const SHARDS_MARKED_DOWN_MAX: usize = 4096;

/// Detects stalled lock requests, and tracks the shards that this node's transactions have found to be down.
pub(super) struct LockStallDetector {
    router: Router,
    /// The shards marked as down, each with the time at which a transaction last found it down.
    down_shards: Mutex<BTreeMap<ShardId, Instant>>,
}

impl LockStallDetector {
    pub(super) fn new(router: Router) -> LockStallDetector {
        LockStallDetector { router, down_shards: Mutex::default() }
    }

    /// Returns whether any shard is marked as down.
    pub fn has_down_shards(&self) -> bool {
        let mut down = lock(&self.down_shards);
        while down.first_key_value().is_some_and(|(_, at)| self.router.env().now().since(*at) > SHARD_DOWN_MARK_TTL) {
            down.pop_first();
        }
        !down.is_empty()
    }

    /// Returns whether the shard of `key` is marked as down.
    pub fn is_shard_down(&self, key: &[u8]) -> bool {
        self.has_down_shards()
            && self.router.shard_of(key).is_some_and(|shard| lock(&self.down_shards).contains_key(&shard))
    }

    pub(super) fn mark_shard_down(&self, key: &[u8]) {
        let Some(shard) = self.router.shard_of(key) else { return };
        let mut down = lock(&self.down_shards);
        down.insert(shard, self.router.env().now());
        if down.len() > SHARDS_MARKED_DOWN_MAX {
            down.pop_first();
        }
    }

    /// Monitors a lock request that starts at `key`, and returns only if that request has stalled. A simple timeout
    /// would not do: a request queued on a hot key is slow too, and must keep its position in the queue.
    pub async fn wait_until_stalled(&self, key: &Bytes, deadline: Instant) {
        let env = self.router.env();
        loop {
            env.sleep(STALL_CHECK_INTERVAL).await;
            if within(
                env,
                self.router.rpc().add_round_trip_margin(SHARD_DOWN_TIMEOUT),
                Box::pin(self.wait_for_leader(key, deadline)),
            )
            .await
            .is_none()
            {
                return self.mark_shard_down(key);
            }
            if within(
                env,
                self.router.rpc().add_round_trip_margin(STUCK_LOCK_TIMEOUT),
                Box::pin(self.wait_until_key_is_readable(key, deadline)),
            )
            .await
            .is_none()
            {
                return;
            }
        }
    }

    /// Waits until each shard of the sorted `keys` that is marked as down responds again.
    pub async fn wait_for_down_shards<T>(&self, keys: &[(Bytes, T)], deadline: Instant) -> Result<(), Error> {
        for part in self.router.group_by_shard(keys) {
            let key = &keys[part.start].0;
            if self.is_shard_down(key) {
                self.mark_shard_down(key);
                self.wait_for_leader(key, deadline).await?;
            }
        }
        Ok(())
    }

    /// Waits until the shard of `key` is available, and the transaction that currently locks the key has finished. It
    /// waits by reading the key, because a read is not held up by transactions that lock the key later.
    pub async fn wait_until_key_is_readable(&self, key: &Bytes, deadline: Instant) -> Result<(), Error> {
        let read = Op::Read(Read { key: key.clone(), requested_fields: ReadDetail::ValueOnly });
        self.router.send_until(read, deadline).await.map(drop)
    }

    async fn wait_for_leader(&self, key: &Bytes, deadline: Instant) -> Result<(), Error> {
        self.router.send_until(self.router.leadership_probe_op(key), deadline).await?;
        if let Some(shard) = self.router.shard_of(key) {
            lock(&self.down_shards).remove(&shard);
        }
        Ok(())
    }
}
