//! A worker's turns with the Rust client, [`matrixkv::client::Client`].

use std::time::Duration;

use futures_util::future::join_all;
use matrixkv::{
    client::{Client, Failure},
    env::Platform,
    types::{KeyRange, Order},
    wire::When,
};

use super::{
    Kind,
    http::page_claims,
    worker::{Exchange, Keys, Program, Worker},
};
use crate::{
    check::model::{Action, Claim, Guard, KEYS, Ttl},
    client::{Error, scan::Scan},
    cluster::Cluster,
    knobs::pick,
};

/// The choices for how long a client keeps retrying.
const PERIODS: [Duration; 3] = [Duration::from_millis(300), Duration::from_secs(2), Duration::from_secs(10)];

/// The number of tasks that share a client, and of calls that each makes per turn. The first call to a node is not
/// batched.
const TASKS: usize = 4;
const CALLS: usize = 2;

/// The model numbers the connections of tasks from here, after those of the workers.
const FIRST_TASK: usize = 10;

/// Makes the call that performs `action`. However often the client retries, the model allows it to take effect only
/// once.
async fn call(cluster: &impl Cluster, client: &Client<Platform>, key: &[u8], action: &Action) -> Exchange {
    let sent = cluster.now();
    let done = |is_done| vec![Claim::Done(is_done)];
    let result: Result<_, Failure> = match action {
        Action::Put(value, _, Ttl::For(ttl)) => client.set_for(key, value, *ttl).await.map(|()| done(true)),
        Action::Put(value, When::Always, _) => client.set(key, value).await.map(|()| done(true)),
        Action::Put(value, when, _) => client.set_if(key, value, *when).await.map(done),
        Action::Remove(When::Always) => client.delete(key).await.map(|()| done(true)),
        Action::Remove(when) => client.delete_if(key, *when).await.map(done),
        _ => client.get(key).await.map(|found| {
            let (value, version) = found.map(|found| (found.value, found.version)).unzip();
            vec![Claim::Found(value), Claim::Version(version)]
        }),
    };
    let (request, response) =
        (format!("the Rust client's {action:?} of {}", key.escape_ascii()), format!("{result:?}"));
    let outcome = result.map(|claims| vec![claims]).map_err(Error::from);
    Exchange { sent, received: cluster.now(), request, response, outcome }
}

impl<G: Cluster> Worker<G> {
    /// Makes one call.
    pub async fn run_call(&mut self, keys: &Keys, kind: Kind) {
        let (client, slot) = (self.program(kind == Kind::Retry), self.draw_slot());
        let action = match kind {
            Kind::Retry => Action::Put(self.draw_value(), When::Always, Ttl::Forever),
            _ => self.draw_call(keys, slot),
        };
        let exchange = call(&self.client.cluster, &client, &keys[slot].name, &action).await;
        self.record(keys, exchange, Guard::None, vec![(slot, action)]);
    }

    /// Makes calls from several tasks at once, so that the client batches them.
    pub async fn run_batch(&mut self, keys: &Keys) {
        let (client, cluster) = (self.program(false), self.client.cluster.clone());
        let is_calm = &|| cluster.record().observer.model().is_calm_since(cluster.now());
        let was_calm = is_calm();
        let mut tasks = Vec::new();
        for task in 0..TASKS {
            let slot = task % KEYS;
            let (actions, cluster, client) = ([(); CALLS].map(|()| self.draw_call(keys, slot)), &cluster, &client);
            tasks.push(async move {
                let mut ended = Vec::new();
                for action in actions {
                    let exchange = call(cluster, client, &keys[slot].name, &action).await;
                    let has_failed = exchange.outcome.is_err();
                    ended.push((exchange, vec![(slot, action)]));
                    // A client from before the calm may have a timeout that no cluster can meet.
                    if has_failed || is_calm() != was_calm {
                        break;
                    }
                }
                ended
            });
        }
        for (task, ended) in join_all(tasks).await.into_iter().enumerate() {
            self.order.0 = FIRST_TASK + task;
            for (exchange, actions) in ended {
                self.record(keys, exchange, Guard::None, actions);
            }
        }
    }

    pub async fn scan_with_program(&mut self, keys: &Keys) {
        let (start, sent) = (&keys[self.draw_slot()].name, self.client.now());
        let scan = Scan::new(KeyRange { start: start.to_vec(), end: Vec::new() }, Order::Ascending, KEYS);
        let result = self.program(false).scan(start, scan.limit).await;
        let (request, response) = ("the Rust client's scan".into(), format!("{:.300}", format!("{result:?}")));
        let outcome = result.map_err(Error::from).and_then(|page| {
            let page = scan.page(page.rows, page.next).ok_or_else(|| Error::invalid(&response))?;
            Ok(page_claims(keys, &page))
        });
        self.record_listing(keys, Exchange { sent, received: self.client.now(), request, response, outcome }, true);
    }

    fn draw_call(&mut self, keys: &Keys, slot: usize) -> Action {
        let (value, when) = (self.draw_value(), self.draw_condition(&keys[slot]));
        match self.rng.below(10) {
            0..4 => Action::Read,
            4 => Action::Put(value, When::Always, Ttl::For(self.draw_ttl_length(Duration::from_millis(1)))),
            5 | 6 => Action::Remove(when),
            _ => Action::Put(value, when, Ttl::Forever),
        }
    }

    /// Returns the Rust client of an earlier turn, or a new one if its connections may be broken.
    fn program(&mut self, must_retry: bool) -> Client<Platform> {
        self.program.take_if(|program| self.client.may_be_broken(program.last_used));
        let program = self.program.get_or_insert_with(|| {
            let plain = self.client.rust_client(self.node);
            let retrying = plain.clone().with_retries(pick(&mut self.rng, &PERIODS));
            Program { plain, retrying, last_used: Duration::ZERO }
        });
        program.last_used = self.client.now();
        let client = if must_retry || self.rng.chance(0.6) { &program.retrying } else { &program.plain }.clone();
        // Sometimes use a timeout close to the latency of a write, so that many writes take effect but lose their
        // response. A fault-free cluster must serve every request, so keep the normal timeout there.
        if self.client.cluster.record().observer.model().is_calm_since(self.client.now()) || self.rng.chance(0.7) {
            return client;
        }
        let latency = self.client.cluster.knobs().latency_max().max(Duration::from_millis(1));
        client.with_timeout(self.rng.duration(latency * 2, latency * 8))
    }
}
