//! Transactions over shards are strictly serializable: appends to lists, transfers between accounts, and writes of
//! twins, over HTTP and the Redis protocol, beside plain requests and scans of the same keys. [`crate::check::ledger`]
//! judges them.

mod draw;
mod http;
mod program;
mod redis;
mod rounds;
mod scan;
mod teller;

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::family::{Family, Workload};
use crate::{
    client::{
        Client,
        asker::{Job, jobs},
    },
    cluster::Cluster,
    knobs::{Clients, Knobs, millis, pick},
    plan::Plan,
    span,
};

/// The knobs of the clients `transactions`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
pub struct Transactions {
    /// The time between two rounds of the clients `transactions`.
    #[serde(with = "span")]
    pub transaction_round: Duration,
}

impl Default for Transactions {
    fn default() -> Self {
        Transactions { transaction_round: millis(1500) }
    }
}

impl Transactions {
    /// Adds these clients to a run.
    pub fn add_to(knobs: &mut Knobs, transaction_round: Duration) {
        knobs.workloads.insert(Clients::Transactions);
        knobs.set(Transactions { transaction_round });
    }
}

impl Workload for Transactions {
    const FAMILIES: &[Family] = &[Family {
        name: "transactions",
        weight: 7,
        knobs: |knobs, rng| Transactions::add_to(knobs, millis(pick(rng, &[500, 1000]))),
        faults: &["at-moment", "kill-leader", "reset", "bad-link", "pause", "merge-at"],
        sources: &["txn", "requests/holds", "requests/cuts", "coordinator/cut", "redis/transaction", "redis/together"],
    }];

    fn check(&self, _: &Knobs) -> Result<(), String> {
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
}
