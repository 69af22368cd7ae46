//! Every command on keys has its documented effect and answer, over HTTP, the Redis protocol and the client for Rust.

mod all_keys;
mod command;
mod conversation;
mod http;
mod owner;
mod program;
mod redis;
mod request;
mod turn;
mod wrong;

use serde::{Deserialize, Serialize};

use super::{
    Workload,
    phases::{Phase, Phases},
};
use crate::{
    check::Invariant,
    client::asker::{Job, jobs},
    cluster::Cluster,
    knobs::Clients,
    plan::Plan,
    world::World,
};

/// The clients `commands`, which have no further knobs.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
pub struct Commands {}

impl Workload for Commands {
    fn clients<G: Cluster>(&self, cluster: &G, plan: &Plan) -> Vec<Job> {
        jobs(cluster, plan, Clients::Commands, |client, place, rng| {
            Box::pin(owner::work(client, place, rng, plan.end_at))
        })
    }

    async fn simulate(self, world: World, _: Plan, phases: Phases) {
        if !world.knobs().workloads.contains(&Clients::Commands) {
            return;
        }
        phases.wait_for(Phase::Last).await;
        let (number, until) = (world.knobs().clients, world.now() + World::SETTLES_WITHIN);
        let judged = world.spawn(number, all_keys::judge_all_keys(world.clone(), number, until)).await;
        if let Err(why) = judged.unwrap_or_else(Err) {
            world.record().violation(Invariant::Converged, world.now(), format!("all faults are healed, and {why}"));
        }
    }
}
