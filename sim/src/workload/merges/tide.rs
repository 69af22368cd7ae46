//! Keys that come and go, so that their shards split and merge repeatedly. During the *flood*, the clients write values
//! of half a shard's capacity, singly and in transactions, and concurrently delete parts of the range. The *ebb* starts
//! with a deletion of the whole prefix. Then one short value is written, whose TTL outlasts the merges.

use std::time::Duration;

use matrixkv::types::Rng;
use serde_json::json;

use crate::{
    client::{
        Client, Error, Outcome,
        http::Request,
        register::{Operation, range},
    },
    cluster::Cluster,
    knobs::Clients,
};

const PREFIX: &str = Clients::Tide.prefix();

/// The number of keys that the clients share.
const TIDE_KEYS: usize = 6;

/// The time between two requests of a client.
const ROUND: Duration = Duration::from_millis(500);

/// The number of rounds in a flood, and in a whole cycle of flood and ebb.
const FLOOD: u32 = 7;
const CYCLE: u32 = 24;

/// The maximum value length.
const VALUE_BYTES_MAX: u64 = 4096;

struct Tide<G: Cluster> {
    client: Client<G>,
    rng: Rng,
}

/// Runs the client with index `place` until `until`. The first client starts each ebb.
pub(super) async fn work<G: Cluster>(client: Client<G>, place: usize, rng: Rng, until: Duration) {
    let (cluster, mut tide) = (client.cluster.clone(), Tide { client, rng });
    let mut is_full = false;
    loop {
        let round = cluster.now().div_duration_f64(ROUND) as u32 + 1;
        let jitter = tide.rng.duration(Duration::ZERO, cluster.knobs().latency_max() * 4);
        cluster.think((ROUND * round + jitter).saturating_sub(cluster.now())).await;
        if cluster.now() >= until {
            return;
        }
        let node = tide.client.draw_node(&mut tide.rng);
        let outcome = if round % CYCLE < FLOOD {
            is_full = place == 0;
            tide.flood(node).await
        } else if is_full {
            let outcome = tide.ebb(node).await;
            is_full = matches!(outcome, Err(Error::Refused(_)));
            outcome
        } else if tide.rng.chance(0.25) {
            let read = Operation::get(tide.draw_key());
            tide.client.operate(node, &read).await.map(drop)
        } else {
            continue;
        };
        cluster.record().count("tide done", outcome.is_ok().into());
    }
}

fn key(number: usize) -> String {
    format!("{PREFIX}{number}")
}

impl<G: Cluster> Tide<G> {
    fn draw_number(&mut self) -> usize {
        self.rng.below(TIDE_KEYS as u64) as usize
    }

    fn draw_key(&mut self) -> String {
        key(self.draw_number())
    }

    fn write(&mut self, number: usize) -> Operation {
        let bytes = (self.client.cluster.knobs().shard_capacity / 2).min(VALUE_BYTES_MAX);
        Operation::set(key(number), self.client.new_value(bytes as usize))
    }

    async fn flood(&mut self, node: usize) -> Outcome<()> {
        let first = self.draw_number();
        let write = self.write(first);
        match self.rng.below(10) {
            0..2 => {
                let end = self.rng.between(first as u64 + 1, TIDE_KEYS as u64) as usize;
                let body = json!({ "start": key(first), "end": key(end) });
                range::delete(&mut self.client, node, body, (first..end).map(key).collect()).await
            }
            2..6 => {
                let writes = [write, self.write((first + TIDE_KEYS / 2) % TIDE_KEYS)];
                let steps = writes.each_ref().map(|set| json!({ "op": "set", "key": set.key, "value": set.value }));
                range::write_all(&mut self.client, node, Request::post("/txn", json!({ "then": steps })), &writes).await
            }
            6 => {
                let ttl = Some(self.draw_ttl(FLOOD));
                self.client.operate(node, &Operation { ttl, ..write }).await.map(drop)
            }
            _ => self.client.operate(node, &write).await.map(drop),
        }
    }

    /// Deletes all keys, and writes one with a TTL. Returns the outcome of the deletion.
    async fn ebb(&mut self, node: usize) -> Outcome<()> {
        let keys = (0..TIDE_KEYS).map(key).collect();
        let outcome = range::delete(&mut self.client, node, json!({ "prefix": PREFIX }), keys).await;
        let write = Operation::set(self.draw_key(), self.client.new_value(0));
        let ttl = Some(self.draw_ttl(CYCLE - FLOOD));
        let _ = self.client.operate(node, &Operation { ttl, ..write }).await;
        outcome
    }

    /// Draws a TTL between half of `rounds` and all of them.
    fn draw_ttl(&mut self, rounds: u32) -> Duration {
        let millis = (ROUND * rounds).as_millis() as u64;
        Duration::from_millis(self.rng.between(millis / 2, millis))
    }
}
