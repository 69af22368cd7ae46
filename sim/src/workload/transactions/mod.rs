//! Checks that transactions across shards are strictly serializable. Clients append to lists, transfer between
//! accounts, and write twin keys, over HTTP and the Redis protocol, alongside plain requests and scans of the same
//! keys. [`crate::check::ledger`] checks the history.

mod draw;
mod http;
mod pairs;
mod program;
mod redis;
mod rounds;
mod scan;
mod script_time;
pub(super) mod stripes;
mod worker;

use std::time::Duration;

use matrixkv::types::ClusterVersion;
use serde::{Deserialize, Serialize};

use super::{Workload, phases::Phases};
use crate::{
    client::{Client, Job, jobs},
    cluster::Cluster,
    knobs::{Clients, Knobs, millis},
    plan::Plan,
    span,
    world::World,
};

/// The knobs of the clients `transactions`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
pub struct Transactions {
    /// The time between two rounds of the clients `transactions`.
    #[serde(with = "span")]
    pub transaction_round: Duration,
    /// Whether further clients write pairs of keys concurrently through one node, which is paused during some of these
    /// transactions.
    pub writes_pairs: bool,
    /// Whether further clients set, delete, read and scan four keys in three shards, which must always be equal.
    pub writes_stripes: bool,
    /// Whether a further client compares `TIME` in scripts on different nodes, once all faults are healed.
    pub reads_script_time: bool,
}

impl Default for Transactions {
    fn default() -> Self {
        Transactions {
            transaction_round: millis(1500),
            writes_pairs: false,
            writes_stripes: false,
            reads_script_time: false,
        }
    }
}

impl Transactions {
    /// Adds the `transactions` clients to a run.
    pub fn add_to(knobs: &mut Knobs, transaction_round: Duration) {
        knobs.workloads.insert(Clients::Transactions);
        knobs.set(Transactions { transaction_round, ..knobs.get() });
    }
}

impl Workload for Transactions {
    fn check(&self, knobs: &Knobs) -> Result<(), String> {
        if self.reads_script_time && !knobs.all_know(ClusterVersion::RELEASE_0_2_0) {
            return Err("reads-script-time: in these builds a script has the time of its node".into());
        }
        match self.transaction_round.as_millis() {
            1..=60_000 => Ok(()),
            millis => Err(format!("transaction-round in ms: {millis}, must be 1 to 60000")),
        }
    }

    fn clients<G: Cluster>(&self, cluster: &G, plan: &Plan) -> Vec<Job> {
        let times = [self.transaction_round, plan.heal_at, plan.end_at];
        jobs(cluster, plan, Clients::Transactions, |client, place, rng| {
            Box::pin(rounds::work(client, place, rng, times))
        })
    }

    async fn read_all<G: Cluster>(reader: &mut Client<G>, until: Duration) -> Result<(), String> {
        if reader.cluster.knobs().has_transactions() { rounds::read_all(reader, until).await } else { Ok(()) }
    }

    async fn simulate(self, world: World, plan: Plan, _: Phases) {
        let mut clients = Vec::new();
        if self.writes_pairs {
            clients.push(world.watcher().spawn(pairs::write_all(world.clone(), plan.clone())));
        }
        if self.reads_script_time {
            clients.push(world.watcher().spawn(script_time::compare(world.clone(), plan.clone())));
        }
        for role in stripes::Role::ALL.into_iter().filter(|_| self.writes_stripes) {
            clients.push(world.watcher().spawn(stripes::work(world.clone(), plan.clone(), role)));
        }
        for client in clients {
            client.await.expect("clients do not die");
        }
    }
}
