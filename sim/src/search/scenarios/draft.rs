//! The run that a scenario is drawing: its cluster, its features, and what its faults aim at.

use std::time::Duration;

use matrixkv::{probe::Subsystem, types::Rng};

use super::features::{self, Feature};
use crate::{
    knobs::{Knobs, Links, Mix, PROPHET_NODES, micros, millis, pick, seeded_rng, thresholds},
    plan::{Length, Profile},
    workload::Keys,
};

/// How many times as often as usual the clients of a busy cluster send requests.
const LOAD_FACTOR: u32 = 5;

/// The share of the crossed features that a directed scenario keeps. Its runs are longer, so each feature costs more.
pub(super) const FEW: f64 = 0.3;

/// A run that is being drawn.
pub(super) struct Draft<'a> {
    pub knobs: Knobs,
    pub rng: Rng,
    pub length: Length,
    pub profile: &'a Profile,
    /// The features that are enabled.
    pub features: Vec<&'static Feature>,
    /// The kinds of faults that the run prefers.
    pub faults: Vec<&'static str>,
    /// The subsystems whose probes and fault injection sites the run prefers.
    pub subsystems: Vec<Subsystem>,
    turn: u64,
}

impl<'a> Draft<'a> {
    /// Starts from a small cluster without anything that wastes time: late starts, slow elections, or many shards.
    pub fn new(seed: u64, turn: u64, length: Length, profile: &'a Profile) -> Self {
        let (mut rng, drawn) = (seeded_rng(seed, "scenario"), Knobs::draw(seed));
        let knobs = Knobs {
            replicas: 3,
            shards: rng.between(1, 2) as usize,
            shard_capacity: Knobs::usual().shard_capacity,
            merge_after: Duration::ZERO,
            keys: rng.between(4, 10) as usize,
            clients: 2,
            think_max: millis(600),
            mix: Mix::Both,
            value_bytes_max: pick(&mut rng, &[24, 24, 200]),
            request_deadline: millis(pick(&mut rng, &[500, 1000, 2000])),
            tick: millis(60),
            heartbeat_ticks: 3,
            election_ticks: 9,
            founding_wait: millis(200),
            shard_heartbeat: millis(600),
            store_heartbeat: millis(600),
            scrub_interval: Duration::ZERO,
            starts: vec![Duration::ZERO; drawn.nodes],
            ..drawn
        };
        let knobs = knobs.with(Keys::draw(&mut rng));
        Draft { knobs, rng, length, profile, features: Vec::new(), faults: Vec::new(), subsystems: Vec::new(), turn }
    }

    /// Picks a variant. Consecutive runs of a scenario take its variants in turn.
    pub fn in_turn<T: Copy>(&self, variants: &[T]) -> T {
        variants[(self.turn % variants.len() as u64) as usize]
    }

    /// Gives the cluster so many nodes, which all start at once.
    pub fn set_nodes(&mut self, nodes: usize, prophet_nodes: usize) {
        self.knobs.nodes = nodes;
        self.knobs.prophet_nodes = prophet_nodes;
        self.knobs.starts = vec![Duration::ZERO; nodes];
    }

    /// Makes the cluster small and its clients busy. A fourth node gives replicas somewhere to move.
    pub fn make_busy(&mut self) {
        let nodes = pick(&mut self.rng, &[3, 4, 4]);
        self.set_nodes(nodes, PROPHET_NODES);
        self.knobs.load_factor = LOAD_FACTOR;
        self.knobs.clients = 4;
        // Under this load a smaller WAL would be flushed so often that flushes take most of the run's time.
        self.knobs.journal_bytes_max = self.knobs.journal_bytes_max.max(128 << 10);
        self.knobs.think_max = millis(pick(&mut self.rng, &[100, 200]));
    }

    /// Removes slow links and disks, so that more requests complete and more of them overlap.
    pub fn make_fast(&mut self) {
        let latency = pick(&mut self.rng, &[(micros(50), micros(300)), (micros(200), millis(3))]);
        let knobs = &mut self.knobs;
        knobs.links = Links { latency, loss: 0.0, late: knobs.links.late.min(0.01), ..knobs.links };
        knobs.disk_latency = knobs.disk_latency.min((micros(50), millis(2)));
        knobs.zone_distance = Duration::ZERO;
    }

    /// Enables the `required` features, and this `share` of those that the seed draws.
    pub fn cross(&mut self, required: &[&Feature], share: f64) {
        let seed = self.knobs.seed;
        for feature in features::ALL {
            let rng = &mut seeded_rng(seed, feature.name);
            let is_required = required.iter().any(|other| other.name == feature.name);
            if !(feature.is_drawn(seed) && rng.chance(share) || is_required) {
                continue;
            }
            let tiny = feature.thresholds.iter().flat_map(|prefix| thresholds::tiny_with_prefix(prefix));
            self.knobs.thresholds.extend(tiny.filter(|_| rng.chance(features::TINY_THRESHOLD_CHANCE)));
            (feature.enable)(&mut self.knobs, rng);
            self.features.push(feature);
            self.faults.extend(feature.faults);
        }
        // With the failures of all subsystems at once, hardly any request would complete.
        let focus = (!self.features.is_empty()).then(|| pick(&mut self.rng, &self.features));
        for feature in required.iter().copied().chain(focus) {
            self.subsystems.extend(feature.subsystems);
        }
        self.knobs = self.knobs.clone().with_enough_time();
    }

    /// Prefers these kinds of faults, and the probes and sites of these subsystems.
    pub fn aim(&mut self, faults: &[&'static str], subsystems: &[Subsystem]) {
        self.faults.extend(faults);
        self.subsystems.extend(subsystems);
    }
}
