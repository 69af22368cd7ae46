//! Single keys are linearizable. Every run has the [`registers`]. Four small groups of clients may have keys of their
//! own beside them.

mod burst;
mod churn;
mod counter;
mod monotonic;
mod registers;
mod set;

use std::time::Duration;

use matrixkv::{probe::Subsystem, types::Rng};
use serde::{Deserialize, Serialize};

pub use self::registers::serve_all;
use super::{
    family::{Family, Workload},
    phases::{Phase, Phases},
};
use crate::{
    check::Invariant,
    client::{
        Client,
        asker::{Job, asking},
        scan::read_group,
    },
    cluster::Cluster,
    knobs::{Clients, KeyShape, Knobs, Mix, USUAL_ANSWER, millis, pick, sparse_pause},
    plan::Plan,
    world::World,
};

/// The groups that go on for the whole run.
const ENDLESS: [Clients; 3] = [Clients::Monotonic, Clients::Churn, Clients::Counter];

/// Bytes of large values that all clients together write in a simulated second, about. More take most of a run's time.
const LARGE_BYTES_MAX: f64 = 600_000.0;

/// The knobs of the registers' clients.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
pub struct Keys {
    /// Whether the clients of the registers export shards too.
    pub exports: bool,
    /// Whether the clients also delete ranges of keys.
    pub deletes_ranges: bool,
    /// Whether each deletion of a range is followed at once by one that overlaps it.
    pub overlaps_deletions: bool,
    /// Whether the clients send bursts of requests during splits, snapshots and elections.
    pub bursts: bool,
    /// Whether each client retries its last idempotent write, and scans across a shard boundary, after a split, a
    /// merge, a snapshot or a restart.
    pub repeats_writes: bool,
    /// With N, every Nth key is written at the start and then hardly used, so that no later write hides its loss and no
    /// read repairs it. With 0 there are no such keys.
    pub cold_every: usize,
}

impl Workload for Keys {
    const FAMILIES: &[Family] = &[
        Family {
            name: "contention",
            weight: 3,
            knobs: contend,
            faults: &["cut-leader", "kill-leader", "old-messages", "held-messages", "at-vote", "at-transfer", "pause"],
            areas: &[Subsystem::Raft, Subsystem::Routing, Subsystem::Commits, Subsystem::Relay],
        },
        Family {
            name: "deleted ranges",
            weight: 2,
            knobs: sweep_slowly,
            faults: &["split-at", "merge-at", "add-replica", "kill-leader", "cut-leader", "slow-disk", "rush", "reset"],
            areas: &[Subsystem::RangeDeletions],
        },
        Family {
            name: "detours",
            weight: 2,
            knobs: |knobs, rng| {
                knobs.mix = Mix::Both;
                knobs.think_max = millis(pick(rng, &[20, 40, 60])) * knobs.clients as u32;
            },
            faults: &["cut-link", "cut-pair", "loss", "reset", "bad-link"],
            areas: &[Subsystem::Relay],
        },
        Family {
            name: "long values",
            weight: 2,
            knobs: lengthen,
            faults: &["checkpoint-crash", "armed-crash", "slow-disk", "add-replica", "overload"],
            areas: &[Subsystem::Engine, Subsystem::DiskSpace, Subsystem::Overload],
        },
        Family {
            name: "snapshots",
            weight: 2,
            knobs: |knobs, rng| {
                (knobs.compact_threshold, knobs.chunk_bytes) = (4, pick(rng, &[64, 256, 4096]));
                knobs.replicas = knobs.replicas.max(3);
                knobs.set(Keys { repeats_writes: true, ..knobs.get() });
            },
            faults: &["at-chunk", "at-moment", "isolate", "kill", "add-replica", "remove-replica", "split-at"],
            areas: &[Subsystem::Snapshots, Subsystem::Membership, Subsystem::SplitsAndMerges],
        },
        Family {
            name: "retries",
            weight: 2,
            knobs: |knobs, _| {
                knobs.mix = Mix::Both;
                knobs.set(Keys { repeats_writes: true, bursts: true, ..knobs.get() });
            },
            faults: &["split-at", "merge-at", "merge-and-split", "add-replica", "kill-leader", "clock-jump", "rush"],
            areas: &[Subsystem::Retries, Subsystem::Writes, Subsystem::Client],
        },
    ];

    fn draw(rng: &mut Rng) -> Self {
        Keys {
            exports: rng.chance(0.7),
            deletes_ranges: rng.chance(0.6),
            repeats_writes: rng.chance(0.2),
            overlaps_deletions: false,
            bursts: false,
            cold_every: pick(rng, &[0, 0, 3, 8]),
        }
    }

    fn clients<G: Cluster>(&self, cluster: &G, plan: &Plan) -> Vec<Job> {
        let (knobs, mut jobs) = (cluster.knobs(), registers::clients(cluster, plan, *self));
        jobs.extend(asking(cluster, plan, (Clients::Set, set::PAUSE_MAX), set::askers(knobs)));
        for (group, askers) in ENDLESS.into_iter().zip([monotonic::askers(), churn::askers(), counter::askers()]) {
            jobs.extend(asking(cluster, plan, (group, fair_pause(knobs)), askers));
        }
        jobs
    }

    async fn read_all<G: Cluster>(reader: &mut Client<G>, until: Duration) -> Result<(), String> {
        registers::read_all(reader, until).await?;
        for group in [Clients::Set, Clients::Monotonic, Clients::Churn, Clients::Counter] {
            read_group(reader, group, until).await?;
        }
        Ok(())
    }

    async fn simulate(self, world: World, plan: Plan, phases: Phases) {
        if self.bursts {
            madsim::task::spawn(burst::bursts(world.clone(), plan.end_at));
        }
        phases.wait_for(Phase::Read).await;
        let (number, until) = (world.knobs().clients, world.now() + World::SETTLES_WITHIN);
        let written = world.spawn(number, registers::write_all(world.clone(), number, until)).await;
        if let Err(why) = written.unwrap_or_else(Err) {
            world.record().violation(Invariant::Converged, world.now(), format!("all faults are healed, and {why}"));
        }
    }
}

/// Many clients on one or two keys, or quick clients beside a small group.
fn contend(knobs: &mut Knobs, rng: &mut Rng) {
    if rng.chance(0.4) {
        knobs.keys = rng.between(1, 2) as usize;
        (knobs.shards, knobs.clients) = (knobs.shards.min(knobs.keys), rng.between(8, 16) as usize);
        knobs.think_max = sparse_pause(knobs.clients);
        knobs.mix = pick(rng, &[Mix::Both, Mix::Both, Mix::Divided]);
        knobs.set(Keys { bursts: true, ..knobs.get() });
    } else {
        knobs.think_max = millis(pick(rng, &[20, 40, 60])) * knobs.clients as u32;
    }
    knobs.workloads.insert(pick(rng, &[Clients::Set, Clients::Set, Clients::Monotonic, Clients::Churn]));
    knobs.workloads.insert(Clients::Counter);
}

/// A sweep takes a command for each row, so requests and changes of shards meet a range that is not swept.
fn sweep_slowly(knobs: &mut Knobs, rng: &mut Rng) {
    knobs.thresholds.extend([("first-sweep-rows".into(), 0), ("sweep-rows".into(), 1)]);
    (knobs.mix, knobs.think_max) = (Mix::Both, millis(pick(rng, &[20, 40])) * knobs.clients as u32);
    knobs.set(Keys { deletes_ranges: true, overlaps_deletions: true, bursts: true, cold_every: 0, ..knobs.get() });
}

fn lengthen(knobs: &mut Knobs, rng: &mut Rng) {
    knobs.key_shape = pick(rng, &[KeyShape::Short, KeyShape::Alike, KeyShape::Longest]);
    knobs.value_bytes_max = pick(rng, &[200, 4000]);
    let bytes = pick(rng, &[0, 64 << 10, 64 << 10, 300 << 10, 1_200_000]);
    // About one request in fifty writes a large value.
    let per_second = knobs.clients as f64 / (knobs.think_max / 2 + USUAL_ANSWER).as_secs_f64() / 50.0;
    knobs.large_value_bytes = bytes.min((LARGE_BYTES_MAX / per_second) as usize);
    if bytes > 0 {
        knobs.allow_heavy_load();
    }
}

/// The longest pause of the endless groups: together they ask for about a tenth of what the clients of the registers
/// do, since a run should not take longer for them.
fn fair_pause(knobs: &Knobs) -> Duration {
    let beside: usize = ENDLESS.iter().map(|group| knobs.numbers_of(*group).len()).sum();
    (knobs.think_max + USUAL_ANSWER) * (10 * beside) as u32 / knobs.clients as u32
}
