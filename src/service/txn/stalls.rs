//! Keeps a shard that is down from blocking the keys of healthy shards. A try that has locks and gets no further gives
//! them up. It waits for the obstacle without locks, and so do the node's later tries on that shard.

use std::{collections::BTreeMap, sync::Mutex, time::Duration};

use bytes::Bytes;

use crate::{
    env::{Env, within},
    error::Error,
    mutex::lock,
    router::Router,
    types::{Instant, ShardId},
    wire::{Op, Read, ReadDetail},
};

/// A request for locks that takes longer is checked, and again at this interval.
const CHECK_AFTER: Duration = Duration::from_millis(200);
/// A shard that serves no request for this time counts as down.
pub(super) const SHARD_TIMEOUT: Duration = Duration::from_millis(500);
/// A transaction that keeps a key for this time counts as stuck. That happens while the shard of its primary lock is
/// down.
const LOCK_TIMEOUT: Duration = Duration::from_millis(1200);
/// A shard that no transaction has needed for this time is forgotten. It may have been merged.
const REMEMBERED_FOR: Duration = Duration::from_secs(60);
/// Shards that are remembered as down.
const SHARDS_MAX: usize = 4096;

/// The shards that have stalled this node's transactions.
pub(super) struct Stalls<E: Env> {
    router: Router<E>,
    /// Each with the time at which a transaction has last found it down.
    down: Mutex<BTreeMap<ShardId, Instant>>,
}

impl<E: Env> Stalls<E> {
    pub(super) fn new(router: Router<E>) -> Stalls<E> {
        Stalls { router, down: Mutex::default() }
    }

    /// Whether any shard counts as down.
    pub fn has_any(&self) -> bool {
        let mut down = lock(&self.down);
        while down.first_key_value().is_some_and(|(_, at)| self.router.env().now().since(*at) > REMEMBERED_FOR) {
            down.pop_first();
        }
        !down.is_empty()
    }

    /// Whether the shard of `key` counts as down.
    pub fn is_down(&self, key: &[u8]) -> bool {
        self.has_any() && self.router.shard_of(key).is_some_and(|shard| lock(&self.down).contains_key(&shard))
    }

    pub(super) fn note_down(&self, key: &[u8]) {
        let Some(shard) = self.router.shard_of(key) else { return };
        let mut down = lock(&self.down);
        down.insert(shard, self.router.env().now());
        if down.len() > SHARDS_MAX {
            down.pop_first();
        }
    }

    /// Runs beside a request for locks that begins at `key`, and returns if that request is stalled. The time alone
    /// does not show that: a request in the queue of a hot key is slow too, and must keep its place.
    pub async fn detect(&self, key: &Bytes, deadline: Instant) {
        let env = self.router.env();
        loop {
            env.sleep(CHECK_AFTER).await;
            if within(env, self.router.rpc().patience(SHARD_TIMEOUT), Box::pin(self.reach_leader(key, deadline)))
                .await
                .is_none()
            {
                return self.note_down(key);
            }
            if within(env, self.router.rpc().patience(LOCK_TIMEOUT), Box::pin(self.wait_for_key(key, deadline)))
                .await
                .is_none()
            {
                return;
            }
        }
    }

    /// Waits until none of the shards of these ascending keys counts as down.
    pub async fn wait_for_shards<T>(&self, keys: &[(Bytes, T)], deadline: Instant) -> Result<(), Error> {
        for part in self.router.by_shard(keys) {
            let key = &keys[part.start].0;
            if self.is_down(key) {
                self.note_down(key);
                self.reach_leader(key, deadline).await?;
            }
        }
        Ok(())
    }

    /// Waits until the shard serves, and the present writer of `key` is done. A read passes all later writers.
    pub async fn wait_for_key(&self, key: &Bytes, deadline: Instant) -> Result<(), Error> {
        let read = Op::Read(Read { key: key.clone(), detail: ReadDetail::Value });
        self.router.send_until(read, deadline).await.map(drop)
    }

    async fn reach_leader(&self, key: &Bytes, deadline: Instant) -> Result<(), Error> {
        self.router.send_until(self.router.read_for_leader(key), deadline).await?;
        if let Some(shard) = self.router.shard_of(key) {
            lock(&self.down).remove(&shard);
        }
        Ok(())
    }
}
