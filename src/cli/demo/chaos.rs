//! `matrixkv demo --chaos`: kills and restarts nodes, while a client checks for lost acknowledged writes.

use std::{
    fmt,
    path::Path,
    sync::{Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result};
use matrixkv_base::types::Rng;
use matrixkv_client::{
    api::keys::{Pair, Read},
    http::{Answer, Connection, RequestError, send_to_node},
};
use matrixkv_ctl::path_for_get_request;
use matrixkv_env::{Platform, real::RealEnv};
use serde_json::json;

use super::{HTTP_PORT, NODE_COUNT, Node, find_etcd_port, wait_until_ready};

/// The number of distinct keys. It is small, to keep the number of shards low.
const WORKLOAD_KEY_COUNT: usize = 50;
/// The client's pause after each write and read.
const THINK_TIME: Duration = Duration::from_millis(5);
/// The delay between a node's recovery and the next kill.
const KILL_INTERVAL: Duration = Duration::from_secs(3);
/// The minimum and maximum time, in seconds, for which a killed node stays down.
const DOWNTIME_SECONDS: (u64, u64) = (2, 8);

/// The values that a read of one key may legally return.
#[derive(Clone, Debug, Default)]
struct ExpectedValues {
    acknowledged: Option<u64>,
    /// The values of writes with an unknown outcome, each of which may still take effect at any time.
    unknown_outcome_values: Vec<u64>,
}

impl ExpectedValues {
    /// Returns whether `found` is a valid result for a read of the key. If it is the value of a write whose outcome was
    /// unknown, that write now counts as acknowledged, so later reads must not return the previous value.
    fn accept_read_value(&mut self, found: Option<u64>) -> bool {
        let unknown = self.unknown_outcome_values.iter().position(|value| Some(*value) == found);
        if let Some(unknown) = unknown {
            self.acknowledged = Some(self.unknown_outcome_values.remove(unknown));
        }
        found == self.acknowledged
    }
}

/// The counters of the chaos client.
#[derive(Default)]
pub(super) struct ChaosStats {
    acknowledged_writes: u64,
    /// The highest latency of an acknowledged write.
    write_latency_max: Duration,
    keys_read: u64,
    lost_writes: u64,
}

impl ChaosStats {
    pub fn has_lost_writes(&self) -> bool {
        self.lost_writes > 0
    }
}

impl fmt::Display for ChaosStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ChaosStats { acknowledged_writes: written, write_latency_max: slowest, keys_read: read, lost_writes: lost } =
            self;
        write!(
            f,
            "{written} writes acknowledged, the slowest in {slowest:.1?}; {read} reads checked, {lost} writes lost"
        )
    }
}

fn lock(stats: &Mutex<ChaosStats>) -> MutexGuard<'_, ChaosStats> {
    stats.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Runs the fault injection and the client. Returns only if a node cannot be killed or fails to come back.
pub(super) async fn run(nodes: &mut [Node], dir: &Path, stats: &Mutex<ChaosStats>) -> Result<()> {
    let env = RealEnv::new().into_platform();
    println!("\nnodes are killed from now on, one at a time:\n");
    tokio::select! {
        outcome = kill_and_restart(env.rng(), nodes, dir, stats) => outcome,
        () = write_and_read(&env, stats) => Ok(()),
    }
}

/// Repeatedly kills a random node, restarts it, and waits until all shards are fully replicated.
async fn kill_and_restart(mut rng: Rng, nodes: &mut [Node], dir: &Path, stats: &Mutex<ChaosStats>) -> Result<()> {
    let began = Instant::now();
    let print_line = |what: String| println!("{:>5} s  {what:<30} {}", began.elapsed().as_secs(), lock(stats));
    loop {
        tokio::time::sleep(KILL_INTERVAL).await;
        let victim = rng.below(u64::from(NODE_COUNT)) as usize;
        nodes[victim].child.kill().await.with_context(|| format!("node{victim} cannot be killed"))?;
        print_line(format!("node{victim} is killed"));
        tokio::time::sleep(Duration::from_secs(rng.between(DOWNTIME_SECONDS.0, DOWNTIME_SECONDS.1))).await;
        nodes[victim] = Node::start(dir, victim as u16, find_etcd_port(victim as u16))?;
        wait_until_ready(nodes, dir).await?;
        print_line(format!("node{victim} is back, all shards are fully replicated"));
    }
}

/// Repeatedly writes a random key and checks another, each through a random node.
async fn write_and_read(env: &Platform, stats: &Mutex<ChaosStats>) {
    let mut rng = env.rng();
    let mut keys = vec![ExpectedValues::default(); WORKLOAD_KEY_COUNT];
    // Use a random key prefix, since the data directories may hold keys from an earlier demo.
    let run = rng.below(1 << 20);
    let name = |key: usize| format!("chaos-{run}-{key}");
    let mut connections: Vec<Option<Connection>> = (0..NODE_COUNT).map(|_| None).collect();
    for value in 1..=u64::MAX {
        let key = rng.below(WORKLOAD_KEY_COUNT as u64) as usize;
        let node = rng.below(u64::from(NODE_COUNT)) as usize;
        let body = json!(Pair { key: &name(key), value: &value.to_string() }).to_string();
        let began = Instant::now();
        let written = send_request(env, &mut connections, node, "POST", "/set", &body).await;
        match written {
            Ok(Answer { status: 200, .. }) => {
                keys[key].acknowledged = Some(value);
                let mut stats = lock(stats);
                stats.acknowledged_writes += 1;
                stats.write_latency_max = stats.write_latency_max.max(began.elapsed());
            }
            Ok(Answer { status: 504, .. }) | Err(RequestError::Lost(_)) => keys[key].unknown_outcome_values.push(value),
            // The write certainly had no effect.
            Ok(_) | Err(RequestError::NotSent(_)) => {}
        }
        let key = rng.below(WORKLOAD_KEY_COUNT as u64) as usize;
        let node = rng.below(u64::from(NODE_COUNT)) as usize;
        if let Ok(Answer { status: 200, body, .. }) =
            send_request(env, &mut connections, node, "GET", &path_for_get_request(&name(key)), "").await
        {
            let found = serde_json::from_slice::<Read>(&body).ok().and_then(|read| read.value.parse().ok());
            lock(stats).keys_read += 1;
            if !keys[key].accept_read_value(found) {
                println!("LOST: {} is {found:?}, and should be {:?}", name(key), keys[key]);
                lock(stats).lost_writes += 1;
            }
        }
        tokio::time::sleep(THINK_TIME).await;
    }
}

async fn send_request(
    env: &Platform,
    connections: &mut [Option<Connection>],
    node: usize,
    method: &str,
    path: &str,
    body: &str,
) -> Result<Answer, RequestError> {
    let address = format!("127.0.0.1:{}", usize::from(HTTP_PORT) + node);
    send_to_node(env, &mut connections[node], &address, method, path, None, body.as_bytes()).await
}

#[cfg(test)]
mod tests {
    use super::ExpectedValues;

    #[test]
    fn an_old_value_is_a_lost_write_unless_its_outcome_was_unknown() {
        let mut known = ExpectedValues { acknowledged: Some(7), unknown_outcome_values: vec![5] };
        assert!(
            known.accept_read_value(Some(7)) && !known.accept_read_value(Some(6)) && !known.accept_read_value(None)
        );
        assert!(
            known.accept_read_value(Some(5)) && known.accept_read_value(Some(5)) && !known.accept_read_value(Some(7))
        );
        assert!(ExpectedValues::default().accept_read_value(None));
    }
}
