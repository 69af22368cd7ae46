//! Transactions written as closures for the Rust client, [`matrixkv::client::Client::transact`].

use std::time::Duration;

use matrixkv::{
    client::{Failure, Transaction},
    env::Platform,
};

use super::{draw::element, worker::Worker};
use crate::{
    check::ledger::{Content, Step},
    client::abandon_after,
    cluster::Cluster,
};

/// How long the client keeps retrying a request.
const RETRIES: Duration = Duration::from_secs(2);

/// How long the closure may keep being retried. It loses conflicts against transactions that queue for their locks.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Performs `steps` on the named keys, and returns the results of the reads.
async fn body(keys: Transaction<'_, Platform>, steps: &[(String, Step)]) -> Result<Vec<Content>, Failure> {
    let mut found = Vec::new();
    for (name, step) in steps {
        let old = keys.get(name).await?.map(|old| String::from_utf8_lossy(&old).into_owned());
        match step {
            Step::Append(_, number) => keys.set(name, old.unwrap_or_default() + &element(*number)),
            Step::Add(_, amount) => match old.and_then(|old| old.parse().ok()).unwrap_or(0) + amount {
                0 => keys.delete(name),
                balance => keys.set(name, balance.to_string()),
            },
            _ => found.push(old),
        }
    }
    Ok(found)
}

impl<G: Cluster> Worker<G> {
    /// Runs a random transaction as a closure. Returns false if the client should back off.
    pub async fn run_closure(&mut self) -> bool {
        let steps = if self.rng.chance(0.7) { self.draw_update() } else { self.draw_reads() };
        let named: Vec<_> = steps.iter().map(|step| (self.name(step.key()), step.clone())).collect();
        let program = self.client.rust_client(self.node).with_retries(RETRIES);
        let sent = self.begin("the Rust client's closure", &steps);
        let running = async { Ok(program.transact(|keys| body(keys, &named)).await?) };
        let outcome = abandon_after(&self.client.env, Some(TIMEOUT), running).await;
        self.finish(sent, &outcome)
    }
}
