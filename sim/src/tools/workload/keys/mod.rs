//! Single keys are linearizable. Every run has the [`registers`]. Four small groups of clients may have keys of their
//! own beside them.

mod burst;
mod churn;
mod counter;
mod monotonic;
mod registers;
mod set;

use std::time::Duration;

use matrixkv::types::Rng;
use serde::{Deserialize, Serialize};

pub use self::registers::serve_all;
use super::{
    Workload,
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
    knobs::{Clients, Knobs, USUAL_ANSWER, pick},
    plan::Plan,
    world::World,
};

/// The groups that go on for the whole run.
const ENDLESS: [Clients; 3] = [Clients::Monotonic, Clients::Churn, Clients::Counter];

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

impl Keys {
    /// Draws which kinds of requests the clients of the registers send.
    pub(crate) fn draw(rng: &mut Rng) -> Self {
        Keys {
            exports: rng.chance(0.7),
            deletes_ranges: rng.chance(0.6),
            repeats_writes: rng.chance(0.2),
            overlaps_deletions: false,
            bursts: false,
            cold_every: pick(rng, &[0, 0, 3, 8]),
        }
    }
}

impl Workload for Keys {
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

/// The longest pause of the endless groups: together they ask for about a tenth of what the clients of the registers
/// do, since a run should not take longer for them.
fn fair_pause(knobs: &Knobs) -> Duration {
    let beside: usize = ENDLESS.iter().map(|group| knobs.numbers_of(*group).len()).sum();
    (knobs.think_max + USUAL_ANSWER) * (10 * beside) as u32 / knobs.clients as u32
}
