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
    /// The shards over `split-load` that a boundary may divide.
    pub hot: BTreeMap<ShardId, Candidate>,
    pub hot_keys: Vec<HotKey>,
    /// The splits that wait for the next report of their leader's store.
    pub splits: Vec<BoundaryOrder>,
}

/// A boundary that has divided the past requests of a shard, and has yet to divide later ones.
#[derive(Clone, Debug)]
pub(super) struct Candidate {
    pub key: Bytes,
    /// The version of the shard's range.
    pub version: u64,
    pub chosen_at: Instant,
    /// The rounds over `split-load` since then, including that one.
    pub rounds: u32,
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
        for (report, _) in self.reports.values() {
            for (shard, key) in &report.samples {
                *rates.entry(*shard).or_default().entry(key.clone()).or_default() += rate_of_sample(report);
            }
        }
        rates
    }

    /// The part of the shard's requests that the less busy side of `candidate` has got since it was chosen, from 0 to
    /// a half. `None` until such requests are reported.
    pub fn smaller_part(&self, shard: ShardId, candidate: &Candidate) -> Option<f64> {
        let mut left = 0.0_f64;
        let mut right = 0.0;
        for (report, _) in self.reports.values().filter(|(report, at)| at.since(candidate.chosen_at) >= report.window) {
            for (_, key) in report.samples.iter().filter(|(sampled, _)| *sampled == shard) {
                let side = if *key < candidate.key { &mut left } else { &mut right };
                *side += rate_of_sample(report);
            }
        }
        (left + right > 0.0).then(|| left.min(right) / (left + right))
    }
}

/// The requests a second that each sample of the report stands for.
fn rate_of_sample(Activity { window, requests, samples, .. }: &Activity) -> f64 {
    *requests as f64 / window.as_secs_f64().max(0.001) / samples.len() as f64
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
