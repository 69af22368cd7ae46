//! Runs the transaction clients in rounds. All start a round at the same time, and each then sends a few requests in a
//! row. So they contend for the keys, although they send few requests overall. With [`Mix::Divided`], each client only
//! reads or only writes, through a single node.

use std::time::Duration;

use matrixkv::types::Rng;

use super::worker::Worker;
use crate::{
    check::ledger::Key,
    client::{BACK_OFF, Client, http::Request},
    cluster::Cluster,
    knobs::{Mix, pick},
};

/// The maximum number of requests that a client sends in one round.
const ROW_MAX: u64 = 3;

/// The maximum number of splits that the first client requests in a run.
const SPLITS_MAX: u64 = 2;

/// Runs client `index` until `until`, with one round per `period`. The first client also splits shards until `heal_at`,
/// and renames a key once after that.
pub(super) async fn work<G: Cluster>(
    client: Client<G>,
    index: usize,
    rng: Rng,
    [period, heal_at, until]: [Duration; 3],
) {
    let cluster = client.cluster.clone();
    let latency = cluster.knobs().latency_max();
    let mut worker = Worker::new(client, index, rng);
    let splits = if index == 0 { worker.rng.between(0, SPLITS_MAX) } else { 0 };
    let mut splits: Vec<_> = (0..splits).map(|_| worker.rng.duration(Duration::ZERO, heal_at)).collect();
    let mut renames = index == 0;
    loop {
        let into_round = Duration::from_nanos((cluster.now().as_nanos() % period.as_nanos()) as u64);
        cluster.think(period - into_round + worker.rng.duration(Duration::ZERO, latency * 4)).await;
        if cluster.now() >= until {
            return;
        }
        if splits.extract_if(.., |at| (*at..heal_at).contains(&cluster.now())).next().is_some() {
            worker.split().await;
        }
        if cluster.now() >= heal_at && std::mem::take(&mut renames) {
            worker.rename().await;
        }
        for _ in 0..worker.rng.between(1, ROW_MAX) {
            let is_divided = cluster.knobs().mix == Mix::Divided;
            worker.node = if is_divided { index } else { worker.rng.nonzero_id() as usize } % cluster.knobs().nodes;
            if !worker.send_any(is_divided.then_some(index % 2 == 1)).await {
                cluster.sleep(worker.rng.duration(BACK_OFF.0, BACK_OFF.1)).await;
                break;
            }
        }
    }
}

/// Reads all keys through each running node, retrying until `until`.
pub(super) async fn read_all<G: Cluster>(client: &Client<G>, until: Duration) -> Result<(), String> {
    let cluster = client.cluster.clone();
    let mut worker = Worker::new(client.twin(0), 0, Rng::new(cluster.knobs().seed));
    for node in cluster.nodes_up() {
        worker.node = node;
        while worker.read_atomically(&Key::all()).await.is_none() {
            if cluster.now() >= until {
                return Err(format!("node{node} does not read the keys of the transactions"));
            }
            cluster.sleep(BACK_OFF.1).await;
        }
        cluster.record().count("transactions scans", 1);
    }
    Ok(())
}

impl<G: Cluster> Worker<G> {
    /// Sends a random request, and returns false if the client should back off. `only_reads` is `None` for a client
    /// that both reads and writes.
    async fn send_any(&mut self, only_reads: Option<bool>) -> bool {
        let speaks_redis = self.rng.chance(0.5);
        let kinds = match only_reads {
            None => (0, 31),
            Some(true) => (0, 7),
            Some(false) => (11, 31),
        };
        let steps = match self.rng.between(kinds.0, kinds.1) {
            0 | 2 | 3 => return Box::pin(self.scan_plainly()).await,
            1 => return Box::pin(self.scan_snapshot()).await,
            4..8 => self.draw_reads(),
            8..11 => vec![self.draw_plain()],
            11 => return Box::pin(self.run_closure()).await,
            12..16 if speaks_redis => return Box::pin(self.watch_and_replace()).await,
            12..16 => return Box::pin(self.compare_and_replace()).await,
            16..19 => self.draw_twin_write(),
            _ => self.draw_update(),
        };
        if speaks_redis { Box::pin(self.use_redis(steps)).await } else { Box::pin(self.use_http(steps)).await }
    }

    /// Requests a split at a key, or just after it, where the primary locks of its transactions are stored.
    async fn split(&mut self) {
        let key = pick(&mut self.rng, &Key::all()).to_string() + pick(&mut self.rng, &["", "", "\0"]);
        let body = serde_json::json!({ "key": key });
        self.client.cluster.record().observer.intend(|intents| intents.boundaries.begin(&key, true, self.client.now()));
        let _ = self.client.send(self.node, &Request::post("/split", body)).await;
    }
}
