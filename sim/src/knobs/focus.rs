//! The few features that a seed uses intensely (swarm testing, Groce et al. 2012). A seed with all features spends most
//! of its time on those that have nothing to do with its faults, and uses each too thinly for their races.

use std::{collections::BTreeSet, time::Duration};

use super::{KeyShape, Knobs, Transport, Workload, millis, pick, seeded_rng, sparse_pause, thresholds, usual_requests};

/// The share of the seeds that use all features as they were drawn, so that any number of them meet.
const UNFOCUSED: f64 = 0.03;

/// The features of another seed, beside the registers, splits and merges.
const FEATURES: usize = 2;

/// The share of those seeds in which shards split, if their knobs say so.
const SPLITTING: f64 = 0.6;

/// Registers where each may get a shard of its own. Each shard's heartbeats cost as much as a client.
const KEYS_IN_TINY_SHARDS: usize = 6;

/// A feature that a seed may leave out.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Feature {
    Transactions,
    Commands,
    Ttls,
    Watches,
    Users,
    Backups,
    Administration,
    /// Long keys and values.
    Bytes,
    /// Many requests for the registers, and the small workloads beside them.
    Contention,
    /// Thousands of keys.
    Bulk,
}

/// Each feature, as often as it deserves by its share of the code.
const WEIGHTED: [Feature; 16] = {
    use Feature::*;
    [
        Transactions,
        Transactions,
        Transactions,
        Transactions,
        Commands,
        Commands,
        Ttls,
        Ttls,
        Watches,
        Watches,
        Users,
        Backups,
        Administration,
        Bytes,
        Contention,
        Bulk,
    ]
};

impl Knobs {
    /// These knobs with few features, in most seeds.
    pub(super) fn focused(mut self) -> Self {
        let mut rng = seeded_rng(self.seed, "focus");
        if rng.chance(UNFOCUSED) {
            return self;
        }
        let mut features = BTreeSet::new();
        while features.len() < FEATURES {
            features.insert(pick(&mut rng, &WEIGHTED));
        }
        // Older builds refuse most features, and few seeds need to show that.
        if self.old_builds && rng.chance(0.6) {
            self.old_builds = false;
        }
        if rng.chance(0.7) {
            self.requests_max = usual_requests();
        }
        self.focus_borders(rng.chance(SPLITTING));
        self.focus_workloads(&features);
        self.focus_load(&features);
        self.ages &= features.contains(&Feature::Ttls) && self.shards <= 2;
        self.migrates &= features.contains(&Feature::Backups) || features.contains(&Feature::Bytes);
        if features.contains(&Feature::Bulk) && self.has_redis() {
            self.make_bulky(rng.between(1000, 2500) as usize);
        }
        self
    }

    fn focus_borders(&mut self, splits: bool) {
        if !splits {
            (self.shard_capacity, self.split_load, self.merge_after) = (64 << 20, 0, Duration::ZERO);
            self.workloads.remove(&Workload::Tide);
        }
        if self.shard_capacity <= 1024 {
            self.keys = self.keys.min(KEYS_IN_TINY_SHARDS);
        }
        self.shards = self.shards.div_ceil(2).min(self.keys);
    }

    fn focus_workloads(&mut self, features: &BTreeSet<Feature>) {
        let (has, has_redis) = (|feature| features.contains(&feature), self.has_redis());
        self.workloads.retain(|workload| *workload == Workload::Tide || has(Feature::Contention));
        let chosen = [
            (Workload::Transactions, has(Feature::Transactions)),
            (Workload::Commands, has(Feature::Commands) && has_redis),
            (Workload::Leases, has(Feature::Ttls) && has_redis),
        ];
        for (workload, is_chosen) in chosen {
            if is_chosen {
                self.workloads.insert(workload);
            } else {
                self.workloads.remove(&workload);
            }
        }
        self.transaction_round = millis(1000);
        self.watches = if has(Feature::Watches) { 3 } else { 0 };
        self.has_users = has(Feature::Users) && !self.old_builds;
        self.changes_users = self.has_users;
        self.is_inspected = has(Feature::Administration);
        // A backup shows most where transactions are under way.
        self.backs_up = has(Feature::Backups) || self.backs_up && has(Feature::Transactions);
    }

    fn focus_load(&mut self, features: &BTreeSet<Feature>) {
        if !features.contains(&Feature::Bytes) || self.backs_up {
            self.large_value_bytes = 0;
        }
        if !features.contains(&Feature::Bytes) && matches!(self.key_shape, KeyShape::Alike | KeyShape::Longest) {
            self.key_shape = KeyShape::Short;
        }
        if !features.contains(&Feature::Contention) {
            self.think_max = self.think_max.max(sparse_pause(self.clients));
            self.bursts = false;
        }
    }

    /// Gives the run so many keys beside the others, and limits with which a pipeline of them passes in time.
    fn make_bulky(&mut self, keys: usize) {
        self.bulk_keys = keys;
        self.shard_capacity = self.shard_capacity.max(16 << 10);
        (self.split_load, self.key_shape, self.backs_up) = (0, KeyShape::Short, false);
        (self.batch_bytes_max, self.inflight_max) = (256 << 10, self.inflight_max.max(16));
        (self.chunk_bytes, self.journal_bytes_max) = (self.chunk_bytes.max(4096), self.journal_bytes_max.max(32 << 10));
        (self.requests_max, self.short_queues) = (usual_requests(), false);
        self.request_deadline = self.request_deadline.max(millis(2000));
    }

    /// These knobs in a world with limits, in some seeds.
    pub(super) fn with_drawn_limits(mut self) -> Self {
        let mut rng = seeded_rng(self.seed, "limits");
        // Long values and thousands of keys make turns so long that the bounds of the last faults would not hold.
        let is_light = self.large_value_bytes == 0 && self.bulk_keys == 0;
        let slowdown = pick(&mut rng, &[0, 0, 1, 4]);
        self.cpu_slowdown = if is_light { slowdown } else { slowdown.min(1) };
        self.interleaves = rng.chance(0.4);
        if is_light && !self.old_builds {
            self.scrub_interval = millis(pick(&mut seeded_rng(self.seed, "scrub"), &[0, 0, 0, 8_000, 40_000]));
        }
        if self.zones > 1 {
            self.zone_distance = millis(pick(&mut rng, &[0, 1, 5]));
        }
        if is_light {
            self.thresholds = thresholds::draw_tiny(self.seed);
        }
        // Shards that write their time so often are never quiet, which such a run demands.
        if self.quiet_after_ticks > 0 && self.transport == Transport::Datagrams {
            self.thresholds.remove("shard-time-millis");
        }
        // An older build could not read the time of such a shard.
        self.thresholds.extend(thresholds::draw_age(self.seed).filter(|_| !self.old_builds));
        self
    }
}
