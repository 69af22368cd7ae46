//! A write that the product repeats by itself takes effect once, and a refused one never. The Rust client repeats its
//! requests, and a node repeats a script or a transaction that it takes for aborted. Each write has a value of its own,
//! and no other request touches these keys, so the model sees each second effect.

use std::time::Duration;

use futures_util::future::join_all;
use matrixkv::{
    client::{Client as Program, Failure},
    env::Platform,
    types::Rng,
};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{Workload, phases::Phases};
use crate::{
    check::reads::Write,
    client::{BACK_OFF, Client, Observed, once, redis},
    cluster::Cluster,
    history::Outcome,
    knobs::{READERS, pick, seeded_rng},
    plan::Plan,
    world::World,
};

const CLIENTS: usize = 3;

/// The clients are numbered from here, behind those of the transactions.
const FIRST_TWIN: usize = 8;

/// The longest pause between two writes of a client.
const PAUSE_MAX: Duration = Duration::from_millis(150);

/// The periods in which the Rust client retries.
const PERIODS: [Duration; 2] = [Duration::from_millis(300), Duration::from_secs(3)];

/// The read makes the write conditional.
const SCRIPT: &str = "redis.call('GET', KEYS[1]) return redis.call('SET', KEYS[1], ARGV[1])";

/// The knobs of retried writes.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
pub struct Retries {
    /// Whether further clients write in all the ways that the product repeats: through the Rust client, in scripts, in
    /// transactions and in client sessions.
    pub retries_writes: bool,
}

impl Workload for Retries {
    async fn simulate(self, world: World, plan: Plan, _: Phases) {
        if self.retries_writes {
            world.watcher().spawn(write_all(world.clone(), plan.end_at)).await.expect("clients do not die");
        }
    }
}

/// To be run on the watcher's machine.
async fn write_all(world: World, until: Duration) {
    let client = Client::new(world.clone(), world.knobs().clients + READERS);
    join_all((0..CLIENTS).map(|number| Writer::new(&client, number).work(until))).await;
}

struct Writer {
    client: Client<World>,
    program: Program<Platform>,
    rng: Rng,
    number: usize,
}

impl Writer {
    fn new(first: &Client<World>, number: usize) -> Writer {
        let (world, client) = (&first.cluster, first.twin(FIRST_TWIN + number));
        let mut rng = seeded_rng(world.knobs().seed, &format!("retries {number}"));
        let nodes = world.knobs().nodes;
        let addresses = (0..nodes).map(|step| world.client_address((number + step) % nodes));
        let program = Program::with_env(client.env.clone(), addresses).with_retries(pick(&mut rng, &PERIODS));
        Writer { client, program, rng, number }
    }

    async fn work(mut self, until: Duration) {
        let world = self.client.cluster.clone();
        while world.now() < until {
            world.sleep(self.rng.duration(Duration::ZERO, PAUSE_MAX)).await;
            let node = self.rng.below(world.knobs().nodes as u64) as usize;
            let key = format!("retry/{}", self.rng.below(CLIENTS as u64));
            let value = self.client.new_value(0);
            let outcome = match self.rng.below(8) {
                0..3 => self.set_by_program(&key, &value).await,
                3..6 => self.set_by_script(node, &key, &value).await,
                6 => self.set_by_transaction(node, &key, &value).await,
                _ => self.set_if_absent(node, &key, &value).await,
            };
            let write = Write::new(key.as_bytes(), value.as_bytes(), outcome, world.now());
            world.record().observer.requests().note_write(write);
            if outcome == Outcome::Done {
                world.record().count("writes that may be retried", 1);
            } else {
                world.sleep(BACK_OFF.0).await;
            }
        }
    }

    async fn set_by_program(&self, key: &str, value: &str) -> Outcome {
        match self.program.set(key, value).await {
            Ok(()) => Outcome::Done,
            Err(Failure::Unknown(_)) => Outcome::Unknown,
            Err(_) => Outcome::Failed,
        }
    }

    async fn set_by_script(&mut self, node: usize, key: &str, value: &str) -> Outcome {
        let words = ["EVAL", SCRIPT, "1", key, value].map(str::as_bytes);
        redis::observe(&mut self.client, node, &words).await.outcome()
    }

    /// Its other key sorts first, and may be in another shard.
    async fn set_by_transaction(&mut self, node: usize, key: &str, value: &str) -> Outcome {
        let steps = [json!({ "op": "delete", "key": "retry" }), json!({ "op": "set", "key": key, "value": value })];
        let answer =
            self.client.send(node, "POST", "/txn", None, json!({ "then": steps }).to_string().as_bytes()).await;
        Observed::of_http(answer.as_ref()).0.outcome()
    }

    /// A copy of a write in a session must not act after the first one has failed its condition, although that holds now.
    async fn set_if_absent(&mut self, node: usize, key: &str, value: &str) -> Outcome {
        let Some(number) = once::session_number(&self.client) else { return Outcome::Failed };
        let session = format!("retrier{} {number}", self.number);
        let (path, headers) = (format!("/kv/{key}"), [("client-session", &session[..]), ("if-none-match", "*")]);
        let answer = self.client.request(node, "PUT", &path, &headers, value.as_bytes()).await;
        let (observed, _) = Observed::of_http(answer.map(|answer| answer.map(Into::into)).as_ref());
        if observed == Observed::Unmet {
            self.client.send(node, "DELETE", &path, None, &[]).await;
            self.client.request(node, "PUT", &path, &headers, value.as_bytes()).await;
        }
        observed.outcome()
    }
}
