//! Checks that single keys are linearizable. Every run has the [`registers`]. Small [`groups`] of clients may run
//! alongside them, on their own keys.

mod burst;
mod groups;
mod registers;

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
    client::{Client, Job, audit, register::scan::read_group},
    cluster::Cluster,
    knobs::pick,
    plan::Plan,
    world::World,
};

/// The knobs of the register clients.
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
    /// Draws which kinds of requests the register clients send.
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
        registers::clients(cluster, plan, *self).into_iter().chain(groups::clients(cluster, plan)).collect()
    }

    async fn read_all<G: Cluster>(reader: &mut Client<G>, until: Duration) -> Result<(), String> {
        registers::read_all(reader, until).await?;
        for group in groups::GROUPS {
            read_group(reader, group, until).await?;
        }
        Ok(())
    }

    async fn simulate(self, world: World, plan: Plan, phases: Phases) {
        if self.bursts {
            madsim::task::spawn(burst::bursts(world.clone(), plan.end_at));
        }
        phases.wait_for(Phase::Read).await;
        audit(&world, Invariant::Converged, registers::write_all).await;
    }
}
