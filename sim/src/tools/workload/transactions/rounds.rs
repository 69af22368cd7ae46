//! All clients begin at the same moments, and each then asks a few times in a row. So they meet on the keys, although
//! they make few requests in all. With [`Mix::Divided`] each only reads or only writes, and through one node.

use std::time::Duration;

use matrixkv::types::Rng;

use super::teller::Teller;
use crate::{
    check::ledger::Key,
    client::{BACK_OFF, Client},
    cluster::Cluster,
    knobs::{Mix, pick},
};

/// The requests of a client in one round, at most.
const ROW_MAX: u64 = 3;

/// The splits that the first client asks for in a run.
const SPLITS_MAX: u64 = 2;

/// Works as the client at `place` until `until`, with a round in each `period`. The first one splits shards until
/// `heal_at`, and renames a key once after that.
pub(super) async fn work<G: Cluster>(
    client: Client<G>,
    place: usize,
    rng: Rng,
    [period, heal_at, until]: [Duration; 3],
) {
    let cluster = client.cluster.clone();
    let latency = cluster.knobs().latency_max();
    let mut teller = Teller::new(client, place, rng);
    let splits = if place == 0 { teller.rng.between(0, SPLITS_MAX) } else { 0 };
    let mut splits: Vec<_> = (0..splits).map(|_| teller.rng.duration(Duration::ZERO, heal_at)).collect();
    let mut renames = place == 0;
    loop {
        let into_round = Duration::from_nanos((cluster.now().as_nanos() % period.as_nanos()) as u64);
        cluster.think(period - into_round + teller.rng.duration(Duration::ZERO, latency * 4)).await;
        if cluster.now() >= until {
            return;
        }
        if splits.extract_if(.., |at| (*at..heal_at).contains(&cluster.now())).next().is_some() {
            teller.split().await;
        }
        if cluster.now() >= heal_at && std::mem::take(&mut renames) {
            teller.rename().await;
        }
        for _ in 0..teller.rng.between(1, ROW_MAX) {
            let is_divided = cluster.knobs().mix == Mix::Divided;
            teller.node = if is_divided { place } else { teller.rng.nonzero_id() as usize } % cluster.knobs().nodes;
            if !teller.ask_any(is_divided.then_some(place % 2 == 1)).await {
                cluster.sleep(teller.rng.duration(BACK_OFF.0, BACK_OFF.1)).await;
                break;
            }
        }
    }
}

/// Reads all keys through each node that runs, trying again until `until`.
pub(super) async fn read_all<G: Cluster>(client: &Client<G>, until: Duration) -> Result<(), String> {
    let cluster = client.cluster.clone();
    let mut teller = Teller::new(client.twin(0), 0, Rng::new(cluster.knobs().seed));
    for node in cluster.nodes_up() {
        teller.node = node;
        while teller.look(&Key::all()).await.is_none() {
            if cluster.now() >= until {
                return Err(format!("node{node} does not read the keys of the transactions"));
            }
            cluster.sleep(BACK_OFF.1).await;
        }
        cluster.record().count("transactions scans", 1);
    }
    Ok(())
}

impl<G: Cluster> Teller<G> {
    /// Whether the request was done. `only_reads` is `None` for a client that reads and writes.
    async fn ask_any(&mut self, only_reads: Option<bool>) -> bool {
        let speaks_redis = self.rng.chance(0.5);
        let kinds = match only_reads {
            None => (0, 31),
            Some(true) => (0, 7),
            Some(false) => (11, 31),
        };
        let steps = match self.rng.between(kinds.0, kinds.1) {
            0 | 2 | 3 => return Box::pin(self.scan_plainly()).await,
            1 => return Box::pin(self.scan_one_moment()).await,
            4..8 => self.draw_reads(),
            8..11 => vec![self.draw_plain()],
            11 => return Box::pin(self.run_closure()).await,
            12..16 if speaks_redis => return Box::pin(self.watch_and_replace()).await,
            12..16 => return Box::pin(self.compare_and_replace()).await,
            16..19 => self.draw_twin_write(),
            _ => self.draw_update(),
        };
        if speaks_redis { Box::pin(self.speak_redis(steps)).await } else { Box::pin(self.speak_http(steps)).await }
    }

    /// Asks for a split at a key, or just behind it, where the primary locks of its transactions are.
    async fn split(&mut self) {
        let key = pick(&mut self.rng, &Key::all()).to_string() + pick(&mut self.rng, &["", "", "\0"]);
        let body = serde_json::json!({ "key": key }).to_string();
        self.client.cluster.record().observer.intend(|intents| intents.boundaries.begin(&key, true, self.now()));
        self.client.send(self.node, "POST", "/split", None, body.as_bytes()).await;
    }
}
