//! A transaction client, and how it records its requests in the ledger.

use std::time::Duration;

use matrixkv::types::Rng;

use crate::{
    check::ledger::{Content, Key, Step},
    client::{Client, Error, Outcome, has_failed},
    cluster::Cluster,
    knobs::Clients,
};

/// A client that has one request in flight at a time.
pub(super) struct Worker<G: Cluster> {
    pub client: Client<G>,
    pub rng: Rng,
    /// The node of the next request.
    pub node: usize,
    /// The last number that the client appended or wrote.
    number: u64,
    /// The number of transactions sent with a write id.
    pub ids: usize,
}

/// A request that is in the ledger.
pub(super) struct Sent {
    number: usize,
    at: Duration,
    how: &'static str,
}

impl<G: Cluster> Worker<G> {
    pub fn new(client: Client<G>, index: usize, rng: Rng) -> Self {
        Worker { client, rng, node: 0, number: index as u64, ids: 0 }
    }

    /// Returns a number that no other step in the run uses.
    pub fn new_number(&mut self) -> u64 {
        self.number += Clients::Transactions.count() as u64;
        self.number
    }

    pub fn name(&self, key: Key) -> String {
        key.name(self.client.cluster.knobs())
    }

    /// With probability `chance`, draws a timeout after which the client disconnects, typically in mid-transaction.
    pub fn draw_timeout(&mut self, chance: f64) -> Option<Duration> {
        let knobs = self.client.cluster.knobs();
        let step = knobs.latency_max() + knobs.disk_latency.1;
        self.rng.chance(chance).then(|| self.rng.duration(Duration::ZERO, step * 6))
    }

    /// Records in the ledger that `steps` are being sent, in the kind of request that `how` names.
    pub fn begin(&self, how: &'static str, steps: &[Step]) -> Sent {
        let (at, words) = (self.client.now(), format!("{how} through node{}", self.node));
        let number = self.client.cluster.record().ledger.begin(self.client.number, words, at, steps.to_vec());
        Sent { number, at, how }
    }

    /// Records the outcome of a request, with the results of its reads. Returns false if the client should back off.
    pub fn finish(&self, Sent { number, at, how }: Sent, outcome: &Outcome<Vec<Content>>) -> bool {
        let (ledger, now) = (&self.client.cluster.record().ledger, self.client.now());
        match outcome {
            Ok(found) => ledger.done(number, now, found.clone()),
            Err(Error::Unmet | Error::Refused(_)) => ledger.failed(number, now),
            Err(_) => {}
        }
        self.conclude(how, at, outcome)
    }

    /// Counts a request, and returns false if the client should back off. A fault-free cluster must serve the request,
    /// however contended its keys are.
    pub fn conclude<T>(&self, how: &str, sent: Duration, outcome: &Outcome<T>) -> bool {
        self.client.count(outcome);
        self.client.count_for(Clients::Transactions, outcome);
        self.client.require_served(self.node, sent, outcome, || how.into());
        !has_failed(outcome)
    }

    /// Records that the client read these keys atomically, at some instant within `during`.
    pub fn record_read(&self, how: &str, during: [Duration; 2], found: Vec<(Key, Content)>) {
        let how = format!("{how} through node{}", self.node);
        self.client.cluster.record().ledger.read(self.client.number, how, during, found);
    }
}
