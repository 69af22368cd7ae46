//! A *stripe* is a few keys in three shards that transactions only set to one value together, or delete together. So
//! each consistent read must find them equal. Its clients ask in common rounds, so reads and consistent snapshots
//! meet transactions whose secondary keys are not written yet.

use std::time::Duration;

use futures_util::future::join5;
use matrixkv::{env::within, types::Rng};
use serde_json::{Value, json};

use crate::{
    check::{Invariant, reads::Write},
    client::{Client, Observed, once, redis},
    cluster::call::{elements, encoded},
    fault::split,
    knobs::{READERS, pick, seeded_rng},
    plan::Plan,
    world::World,
};

/// The beginning of the keys.
pub const PREFIX: &str = "txs/";

/// The keys. The last two share a shard, so a watcher gets them in one revision.
pub const KEYS: [&str; 4] = ["txs/0", "txs/1", "txs/2", "txs/3"];

/// The keys at which a shard should begin.
const BOUNDARIES: [&str; 2] = [KEYS[1], KEYS[2]];

/// The time between two rounds. A client that still waits for an answer leaves a round out.
const ROUND: Duration = Duration::from_millis(125);

/// Values that grow make a page longer than its store has counted. The longest one gets a separate lock.
const VALUE_BYTES: [usize; 4] = [0, 0, 40, 300];

/// The clients are numbered from here, behind those of the pairs.
const FIRST_TWIN: usize = 4;

/// A client with a generator of its own.
struct Striper {
    client: Client<World>,
    rng: Rng,
    /// The name of its client session.
    session: String,
}

/// Asks until the end of `plan`. To be run on the watcher's machine.
pub async fn ask_all(world: World, plan: Plan) {
    let client = Client::new(world.clone(), world.knobs().clients + READERS);
    let [mut writer, mut rival, mut reader, mut scanner, mut lister] = [0, 1, 2, 3, 4].map(|nth| Striper {
        client: client.twin(FIRST_TWIN + nth),
        rng: seeded_rng(world.knobs().seed, &format!("stripes {nth}")),
        session: format!("stripe{nth}"),
    });
    let until = plan.end_at;
    let writing = async {
        while let Some(node) = writer.next_round(1, until).await {
            writer.write(node).await;
        }
    };
    let changing = async {
        while let Some(node) = rival.next_round(4, plan.heal_at).await {
            if rival.rng.chance(0.2) { rival.write(node).await } else { rival.split().await }
        }
    };
    let reading = async {
        while let Some(node) = reader.next_round(2, until).await {
            reader.read(node).await;
        }
    };
    let scanning = async {
        while let Some(node) = scanner.next_round(3, until).await {
            scanner.scan(node).await;
        }
    };
    let listing = async {
        while let Some(node) = lister.next_round(2, until).await {
            if lister.rng.chance(0.3) {
                lister.list_keys(node).await
            } else {
                lister.scan_plainly(node).await
            };
        }
    };
    join5(writing, changing, reading, scanning, listing).await;
}

/// Reports a violation unless `what` has found the same for all [`KEYS`].
pub fn demand_equal<T: PartialEq + std::fmt::Debug>(world: &World, what: &str, found: [T; KEYS.len()]) {
    if found.iter().any(|value| *value != found[0]) {
        let why = format!("{KEYS:?} are only written together, and {what} finds {found:?}");
        world.record().violation(Invariant::Transactions, world.now(), why);
    }
}

fn gets() -> Vec<Value> {
    KEYS.iter().map(|key| json!({ "op": "get", "key": key })).collect()
}

impl Striper {
    /// Waits for the next round and up to so many `commits` more, and chooses a node. `None` from `until` on.
    async fn next_round(&mut self, commits: u32, until: Duration) -> Option<usize> {
        let world = &self.client.cluster;
        let commit = world.knobs().latency_max() * 2 + world.knobs().sync_max();
        let round = ROUND * (world.now().div_duration_f64(ROUND) as u32 + 1);
        world.sleep_until(round + self.rng.duration(Duration::ZERO, commit * commits)).await;
        (world.now() < until).then(|| self.rng.below(world.knobs().nodes as u64) as usize)
    }

    /// Merges keep taking the boundaries away.
    async fn split(&mut self) {
        let (world, key) = (&self.client.cluster, pick(&mut self.rng, &BOUNDARIES));
        let shards = world.model().shards.unabsorbed();
        if shards.iter().all(|shard| shard.range.start != key.as_bytes()) {
            split(world, self.rng.below(64), key).await;
        }
    }

    async fn write(&mut self, node: usize) {
        let bytes = pick(&mut self.rng, &VALUE_BYTES);
        let value = self.rng.chance(0.7).then(|| self.client.new_value(bytes));
        let reads = self.rng.chance(0.5);
        let mut steps = if reads { gets() } else { Vec::new() };
        steps.extend(KEYS.map(|key| match &value {
            Some(value) => json!({ "op": "set", "key": key, "value": value }),
            None => json!({ "op": "delete", "key": key }),
        }));
        let id = once::session_number(&self.client).map(|number| format!("{} {number}", self.session));
        let (observed, body) = self.transact(node, steps, id.as_deref()).await;
        let world = &self.client.cluster;
        if let Some(value) = &value {
            for key in KEYS {
                let write = Write::new(key.as_bytes(), value.as_bytes(), observed.outcome(), world.now());
                world.record().observer.requests().note_write(write);
            }
        }
        if reads {
            self.judge_results(node, &body);
        }
    }

    async fn read(&mut self, node: usize) {
        let (_, body) = self.transact(node, gets(), None).await;
        self.judge_results(node, &body);
    }

    async fn transact(&mut self, node: usize, steps: Vec<Value>, id: Option<&str>) -> (Observed, Value) {
        let (header, body) = (id.map(|id| (once::header_of(id), id)), json!({ "then": steps }).to_string());
        let answer = self.client.send(node, "POST", "/txn", header, body.as_bytes()).await;
        let (observed, _) = Observed::of_http(answer.as_ref());
        let body = answer.and_then(Result::ok).and_then(|answer| serde_json::from_slice(&answer.body).ok());
        (observed, body.unwrap_or_default())
    }

    /// A transaction that has failed has no results.
    fn judge_results(&self, node: usize, body: &Value) {
        if let Some(results) = elements(&body["results"]).first_chunk() {
            let found = results.each_ref().map(|result| &result["value"]);
            demand_equal(&self.client.cluster, &format!("a transaction through node{node}"), found);
            self.client.cluster.record().count("stripes read by transactions", 1);
        }
    }

    /// Reads the stripe in a consistent snapshot, page by page.
    async fn scan(&mut self, node: usize) -> Option<()> {
        let limit = pick(&mut self.rng, &[1, 3, 10, 10]);
        let (mut rows, mut start, mut cut) = (Vec::new(), Some(PREFIX.to_owned()), None);
        while let Some(from) = start {
            let moment = cut.as_ref().map_or("consistent=true".into(), |cut| format!("cut={cut}"));
            let page =
                self.ask(node, "GET", &format!("/scan?start={from}&prefix={PREFIX}&limit={limit}&{moment}")).await?;
            rows.extend_from_slice(elements(&page["rows"]));
            start = page["next"].as_str().map(encoded);
            cut = cut.or(page["cut"].as_str().map(String::from));
        }
        let found = KEYS.map(|key| rows.iter().find(|row| row["key"] == key).map(|row| &row["value"]));
        demand_equal(&self.client.cluster, &format!("a consistent scan through node{node}"), found);
        self.client.cluster.record().count("stripes scanned", 1);
        self.ask(node, "DELETE", &format!("/cuts?cut={}", cut?)).await.map(drop)
    }

    /// Reads the stripe with one plain request.
    async fn scan_plainly(&mut self, node: usize) -> Option<()> {
        let [reverse, keys_only] = [(); 2].map(|()| self.rng.chance(0.4));
        let page =
            self.ask(node, "GET", &format!("/scan?prefix={PREFIX}&reverse={reverse}&keys-only={keys_only}")).await?;
        // Long values may fill a small page.
        if page["next"].is_null() {
            let rows = elements(&page["rows"]);
            let found = KEYS.map(|key| rows.iter().find(|row| row["key"] == key).map(|row| &row["value"]));
            demand_equal(&self.client.cluster, &format!("a plain scan through node{node}"), found);
            self.client.cluster.record().count("stripes scanned plainly", 1);
        }
        Some(())
    }

    /// Asks for the keys of the stripe with `KEYS`.
    async fn list_keys(&mut self, node: usize) -> Option<()> {
        let listing = async {
            let mut connection = redis::connect(&self.client, node).await.ok()?;
            redis::all_keys(&mut [&mut connection], &format!("{PREFIX}*"), None).await.ok()
        };
        let world = &self.client.cluster;
        let keys = within(&self.client.env, world.knobs().request_deadline * 2, listing).await??;
        demand_equal(world, &format!("KEYS through node{node}"), KEYS.map(|key| keys.iter().any(|own| own == key)));
        world.record().count("stripes listed", 1);
        Some(())
    }

    /// The body of an answer with status 200.
    async fn ask(&mut self, node: usize, method: &str, path: &str) -> Option<Value> {
        let answer = self.client.send(node, method, path, None, &[]).await?.ok()?;
        serde_json::from_slice(&answer.body).ok().filter(|_| answer.status == 200)
    }
}
