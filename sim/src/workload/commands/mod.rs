//! One generator of operations on shared keys, over HTTP, the Redis protocol and the Rust client. Every operation must
//! have its documented effect and response, which [`crate::check::model`] checks.
//!
//! The knobs choose the [`Kind`]s of operations. All kinds race on the same keys.

mod all_keys;
mod command;
mod conversation;
mod generator;
mod http;
mod program;
mod redis;
mod worker;
mod wrong;

use futures_util::future::join_all;
use serde::{Deserialize, Serialize};

use super::{
    Workload,
    phases::{Phase, Phases},
};
use crate::{
    check::Invariant,
    client::{Client, Job, audit, fast_clocks, jobs},
    cluster::Cluster,
    knobs::{Clients, Knobs, seeded_rng},
    plan::Plan,
    world::World,
};

/// The knobs that add kinds of operations. They work with or without the clients `commands`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
pub struct Commands {
    /// Whether the tasks of a program share a Rust client, which gathers their calls into batches.
    pub gathers_calls: bool,
    /// Whether clients write in all the ways that the product repeats: through the Rust client, in scripts, in
    /// transactions and in client sessions.
    pub retries_writes: bool,
    /// Whether clients write and read keys of several shards in Redis pipelines, which must keep their order.
    pub writes_pipelines: bool,
}

/// What a worker does in its turn.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// Any command, pipeline or transaction of the Redis protocol.
    Redis,
    /// Any request over HTTP.
    Http,
    /// Any call of the Rust client.
    Program,
    /// Concurrent calls of one Rust client.
    Batch,
    /// A write that a node or the client retries automatically.
    Retry,
    /// A Redis pipeline that only writes or only reads, which the node runs in few steps.
    Pipeline,
}

impl Commands {
    /// Returns the kinds enabled in a run, each repeated according to its weight.
    fn kinds(self, knobs: &Knobs) -> Vec<Kind> {
        let has_all = knobs.workloads.contains(&Clients::Commands);
        let weights = [
            (Kind::Redis, has_all, 6),
            (Kind::Http, has_all, 3),
            (Kind::Program, has_all, 1),
            (Kind::Batch, self.gathers_calls, 4),
            (Kind::Retry, self.retries_writes, 4),
            (Kind::Pipeline, self.writes_pipelines, 4),
        ];
        weights.into_iter().filter(|(_, is_on, _)| *is_on).flat_map(|(kind, _, weight)| vec![kind; weight]).collect()
    }
}

impl Workload for Commands {
    fn clients<G: Cluster>(&self, cluster: &G, plan: &Plan) -> Vec<Job> {
        jobs(cluster, plan, Clients::Commands, |client, index, rng| {
            Box::pin(generator::run(client, index, rng, plan.clone()))
        })
    }

    async fn simulate(self, world: World, plan: Plan, phases: Phases) {
        if world.knobs().workloads.contains(&Clients::Commands) {
            phases.wait_for(Phase::Last).await;
            audit(&world, Invariant::Converged, all_keys::check_all_keys).await;
        } else if self != Commands::default() {
            let generators = (0..Clients::Commands.count()).map(|index| {
                let mut client = Client::of_watcher(&world);
                client.clocks = fast_clocks(&plan);
                let rng = seeded_rng(world.knobs().seed, &format!("generator {index}"));
                generator::run(client, index, rng, plan.clone())
            });
            world.watcher().spawn(join_all(generators)).await.expect("clients do not die");
        }
    }
}
