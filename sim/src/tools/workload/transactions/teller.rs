//! A client of the transactions, and how it writes the end of a request into the ledger.

use std::time::Duration;

use matrixkv::types::Rng;

use crate::{
    check::{
        Invariant,
        ledger::{Content, Key, Step},
    },
    client::{Client, Observed},
    cluster::Cluster,
    knobs::Clients,
};

/// A client that asks one node at a time.
pub(super) struct Teller<G: Cluster> {
    pub client: Client<G>,
    pub rng: Rng,
    /// The node of the next request.
    pub node: usize,
    /// The last number that it has appended or written.
    number: u64,
    /// How many transactions it has sent with an `Idempotency-Key`.
    pub named: usize,
}

/// The end of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum End {
    /// It is done, and its reads have found this. A copy of an earlier request has no results.
    Done(Vec<Content>),
    /// It did not happen, for a reason that the client has given: a condition, a wrong step, or a missing `EXEC`.
    Unmet,
    /// It did not happen.
    Refused(String),
    /// It may have happened.
    Unknown(String),
    /// It may have happened, since the client did not wait.
    Abandoned,
    /// The answer is none that this request can have.
    Wrong(String),
}

/// A request that is in the ledger.
pub(super) struct Sent {
    number: usize,
    at: Duration,
    how: &'static str,
    node: usize,
}

impl<G: Cluster> Teller<G> {
    pub fn new(client: Client<G>, place: usize, rng: Rng) -> Self {
        Teller { client, rng, node: 0, number: place as u64, named: 0 }
    }

    /// A number that no other step of the run has.
    pub fn new_number(&mut self) -> u64 {
        self.number += Clients::Transactions.count() as u64;
        self.number
    }

    pub fn name(&self, key: Key) -> String {
        key.name(self.client.cluster.knobs())
    }

    pub fn now(&self) -> Duration {
        self.client.cluster.now()
    }

    /// Now and then the time after which the client vanishes: some part of what a transaction takes.
    pub fn draw_patience(&mut self, chance: f64) -> Option<Duration> {
        let knobs = self.client.cluster.knobs();
        let step = knobs.latency_max() + knobs.disk_latency.1;
        self.rng.chance(chance).then(|| self.rng.duration(Duration::ZERO, step * 6))
    }

    /// These steps are sent now, in the kind of request that `how` names.
    pub fn begin(&self, how: &'static str, steps: &[Step]) -> Sent {
        let (at, words) = (self.now(), format!("{how} through node{}", self.node));
        let number = self.client.cluster.record().ledger.begin(self.client.number, words, at, steps.to_vec());
        Sent { number, at, how, node: self.node }
    }

    /// Writes the end of a request down. False if the client should back off.
    pub fn finish(&self, Sent { number, at, how, node }: Sent, end: End) -> bool {
        let (record, now) = (self.client.cluster.record(), self.now());
        match &end {
            End::Done(found) => record.ledger.done(number, now, found.clone()),
            End::Unmet | End::Refused(_) => record.ledger.failed(number, now),
            End::Unknown(_) | End::Abandoned | End::Wrong(_) => {}
        }
        self.judge_end(how, node, at, end)
    }

    /// Counts a request. In a calm cluster it must be done, however many clients want its keys.
    pub fn judge_end(&self, how: &str, node: usize, asked_at: Duration, end: End) -> bool {
        let cluster = &self.client.cluster;
        let (observed, outcome, why) = match end {
            End::Done(_) => (Observed::Done(None), "done", String::new()),
            End::Unmet => (Observed::Unmet, "unmet", String::new()),
            End::Abandoned => (Observed::Unmet, "abandoned", String::new()),
            End::Refused(why) => (Observed::Refused, "refused", why),
            End::Unknown(why) => (Observed::Unknown, "unknown", why),
            End::Wrong(why) => {
                cluster.record().violation(Invariant::Answer, self.now(), format!("node{node} answers {how}: {why}"));
                return false;
            }
        };
        self.client.count(if outcome == "abandoned" { &Observed::Unknown } else { &observed });
        cluster.record().count(&format!("transactions {outcome}"), 1);
        self.client.demand_done(asked_at, node, &observed, || format!("{how}: {why}"));
        matches!(observed, Observed::Done(_) | Observed::Unmet)
    }
}
