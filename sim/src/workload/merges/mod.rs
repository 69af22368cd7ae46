//! Checks that splits and merges lose nothing, and that shard boundaries settle when the load does.

mod boundaries;
mod reshape;
mod tide;

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{
    Workload,
    phases::{Phase, Phases},
};
use crate::{
    client::{Client, Job, jobs, register::scan::read_group},
    cluster::Cluster,
    knobs::Clients,
    plan::Plan,
    world::World,
};

/// The knobs of splits and merges, beside the clients `tide`.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
pub struct Merges {
    /// Whether an administrator keeps splitting, merging and moving the shard of the latest write. That does not happen in
    /// a trial, beside a lost folder, or in a plan with `[liveness]`.
    pub reshapes: bool,
}

impl Workload for Merges {
    fn clients<G: Cluster>(&self, cluster: &G, plan: &Plan) -> Vec<Job> {
        jobs(cluster, plan, Clients::Tide, |client, place, rng| Box::pin(tide::work(client, place, rng, plan.end_at)))
    }

    async fn read_all<G: Cluster>(reader: &mut Client<G>, until: Duration) -> Result<(), String> {
        read_group(reader, Clients::Tide, until).await
    }

    async fn simulate(self, world: World, plan: Plan, phases: Phases) {
        if self.reshapes && plan.allows_more_faults(world.knobs()) {
            reshape::reshape(&world, plan.heal_at).await;
        }
        phases.wait_for(Phase::Healed).await;
        boundaries::require_settled_boundaries(&world).await;
    }
}
