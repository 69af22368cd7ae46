//! The leader's in-memory state about request rates per shard and about merges in progress.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;

use crate::{
    types::{Instant, KeyRange, ShardId, StoreId},
    wire::{HotKey, SplitOrMergeCommand, StoreActivityReport},
};

/// Maximum number of hot keys in one response.
const HOT_KEYS_MAX: usize = 16;

/// Request rates across the cluster, estimated from the key samples that stores report.
#[derive(Clone, Debug, Default)]
pub(super) struct ClusterRequestRates {
    /// The latest report of each store that has samples, with its arrival time.
    pub activity_reports_by_store: BTreeMap<StoreId, (StoreActivityReport, Instant)>,
    /// When load-based scheduling next evaluates the stores' request samples.
    pub next_load_check_at: Instant,
    /// Requests per second of each busy shard, which is one whose rate reaches a fixed fraction of `split-load`.
    pub busy_shard_request_rates: BTreeMap<ShardId, f64>,
    /// When each shard was last busy.
    pub last_busy_at: BTreeMap<ShardId, Instant>,
    /// The candidate split key of each shard whose request rate exceeds `split-load`.
    pub split_candidates: BTreeMap<ShardId, SplitCandidate>,
    pub hot_keys: Vec<HotKey>,
    /// Load-based splits that are decided but not sent yet. Each is sent in response to the next activity report from
    /// the store of the shard's leader.
    pub pending_splits: Vec<SplitOrMergeCommand>,
}

/// A candidate split key. The key divided a shard's past requests evenly, and must also divide later ones before it is
/// used.
#[derive(Clone, Debug)]
pub(super) struct SplitCandidate {
    pub key: Bytes,
    /// The shard's epoch version when `key` was chosen as the split key.
    pub epoch_version: u64,
    pub chosen_at: Instant,
    /// The number of consecutive rounds of load-based scheduling in which the shard exceeded `split-load`, starting
    /// with the round in which `key` became the candidate.
    pub consecutive_hot_rounds: u32,
}

impl ClusterRequestRates {
    pub fn is_busy(&self, shard: ShardId) -> bool {
        self.busy_shard_request_rates.contains_key(&shard)
    }

    /// Returns the time since the shard was last busy, or `Duration::MAX` if there is no record of that.
    pub fn time_since_busy(&self, shard: ShardId, now: Instant) -> Duration {
        self.last_busy_at.get(&shard).map_or(Duration::MAX, |at| now.since(*at))
    }

    pub fn hot_keys(&self) -> Vec<HotKey> {
        self.hot_keys.iter().take(HOT_KEYS_MAX).cloned().collect()
    }

    /// Returns the estimated requests per second of each sampled key, grouped by shard.
    pub fn key_rates(&self) -> BTreeMap<ShardId, BTreeMap<Bytes, f64>> {
        let mut rates = BTreeMap::<ShardId, BTreeMap<Bytes, f64>>::new();
        for (report, _) in self.activity_reports_by_store.values() {
            for (shard, key) in &report.sampled_keys {
                *rates.entry(*shard).or_default().entry(key.clone()).or_default() += request_rate_per_sample(report);
            }
        }
        rates
    }

    /// Returns the fraction (0 to 0.5) of the shard's requests that the less busy half would get if the shard were
    /// split at `candidate`. Counts only requests made after that key was chosen, and returns `None` until a store has
    /// reported some.
    pub fn lighter_side_load_fraction(&self, shard: ShardId, candidate: &SplitCandidate) -> Option<f64> {
        let mut left = 0.0_f64;
        let mut right = 0.0;
        for (report, _) in self
            .activity_reports_by_store
            .values()
            .filter(|(report, at)| at.since(candidate.chosen_at) >= report.measurement_period)
        {
            for (_, key) in report.sampled_keys.iter().filter(|(sampled, _)| *sampled == shard) {
                let side = if *key < candidate.key { &mut left } else { &mut right };
                *side += request_rate_per_sample(report);
            }
        }
        (left + right > 0.0).then(|| left.min(right) / (left + right))
    }
}

/// Returns how many requests per second each sampled key in a store's activity report stands for: the store's request
/// rate divided by the number of samples.
fn request_rate_per_sample(
    StoreActivityReport { measurement_period, request_count, sampled_keys, .. }: &StoreActivityReport,
) -> f64 {
    *request_count as f64 / measurement_period.as_secs_f64().max(0.001) / sampled_keys.len() as f64
}

/// The merges that this leader is tracking.
#[derive(Clone, Debug, Default)]
pub(super) struct MergeTracker {
    /// The merges that Prophet has told shard leaders to perform. Each merge has an entry for both of its shards, which
    /// holds the id of the right-hand shard and the time when the merge was requested.
    pub requested_merges: BTreeMap<ShardId, (ShardId, Instant)>,
    /// Merged shards that the leader has proposed to drop from the metadata, each with the time of that proposal.
    pub proposed_shard_drops: BTreeMap<ShardId, Instant>,
    /// Shards that were dropped from the metadata as merged, but whose leader still sends heartbeats. Each has its key
    /// range and the time of its last heartbeat.
    pub merged_shards_still_reporting: BTreeMap<ShardId, (KeyRange, Instant)>,
}

impl MergeTracker {
    /// Returns whether a shard that overlaps `range` has sent a heartbeat since `since`, although Prophet has dropped
    /// it from its metadata as merged. Such a shard still has its rows and is trying to merge them into its neighbour,
    /// so a recovery must not treat `range` as lost.
    pub fn has_merged_shard_reported_in(&self, range: &KeyRange, since: Instant) -> bool {
        self.merged_shards_still_reporting
            .values()
            .any(|(dropped_range, heard_at)| *heard_at >= since && dropped_range.overlaps(range))
    }
}
