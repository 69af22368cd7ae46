//! The use of shards as Prophet's leader knows it, and the merges that follow from it.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;

use crate::{
    types::{Instant, KeyRange, ShardId, StoreId},
    wire::{Activity, BoundaryOrder, HotKey},
};

/// Hot keys in one answer.
const HOT_KEYS_MAX: usize = 16;

/// The requests of a cluster.
#[derive(Clone, Debug, Default)]
pub(super) struct Traffic {
    /// The last report of each store that has samples, and its time.
    pub reports: BTreeMap<StoreId, (Activity, Instant)>,
    pub next_round: Instant,
    /// The requests a second of the busy shards.
    pub busy: BTreeMap<ShardId, f64>,
    /// When shards were busy last.
    pub busy_at: BTreeMap<ShardId, Instant>,
    /// The shards over `split-load`: the version of their range, and their rounds so far.
    pub hot: BTreeMap<ShardId, (u64, u32)>,
    pub hot_keys: Vec<HotKey>,
    /// The splits that wait for the next report of their leader's store.
    pub splits: Vec<BoundaryOrder>,
}

impl Traffic {
    pub fn is_busy(&self, shard: ShardId) -> bool {
        self.busy.contains_key(&shard)
    }

    /// The time since the shard was busy.
    pub fn calm_for(&self, shard: ShardId, now: Instant) -> Duration {
        self.busy_at.get(&shard).map_or(Duration::MAX, |at| now.since(*at))
    }

    pub fn hot_keys(&self) -> Vec<HotKey> {
        self.hot_keys.iter().take(HOT_KEYS_MAX).cloned().collect()
    }

    /// The requests a second of each sampled key, by shard.
    pub fn rates(&self) -> BTreeMap<ShardId, BTreeMap<Bytes, f64>> {
        let mut rates = BTreeMap::<ShardId, BTreeMap<Bytes, f64>>::new();
        for (Activity { window, requests, samples, .. }, _) in self.reports.values() {
            let each = *requests as f64 / window.as_secs_f64().max(0.001) / samples.len() as f64;
            samples
                .iter()
                .for_each(|(shard, key)| *rates.entry(*shard).or_default().entry(key.clone()).or_default() += each);
        }
        rates
    }
}

/// The merges that this leader knows of.
#[derive(Clone, Debug, Default)]
pub(super) struct Merges {
    /// Both shards of each order, with the right one and the time.
    pub ordered: BTreeMap<ShardId, (ShardId, Instant)>,
    /// The shards that this leader has proposed to drop.
    pub dropping: BTreeMap<ShardId, Instant>,
    /// Dropped shards that still have a leader: their keys, and the time of its last heartbeat.
    pub offered: BTreeMap<ShardId, (KeyRange, Instant)>,
}

impl Merges {
    /// Whether a dropped shard has offered some of these keys to its neighbour since that time.
    pub fn is_offered(&self, range: &KeyRange, since: Instant) -> bool {
        self.offered.values().any(|(own, heard)| *heard >= since && own.overlaps(range))
    }
}
