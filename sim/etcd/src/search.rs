//! A randomized run with clients and faults, checked by the oracle. After the faults end, the keyspace must become
//! available again, and all leases must expire.

use std::time::Duration;

use futures_util::future::{join, join_all, join4};
use madsim::time::{sleep, timeout};
use matrixkv_base::types::Rng;
use matrixkv_etcd::{proto::RangeRequest, rows};

use crate::{
    client::{Client, prefix},
    cluster::{Cluster, NODES, simulate},
    world::{Fate, Setup},
};

/// How long the clients and the faults run.
const LENGTH: Duration = Duration::from_secs(30);
/// The wait before the final audit. It exceeds the longest delayed access, the longest lease and a failover combined.
const SETTLE_TIME: Duration = Duration::from_secs(40);
/// The client's timeout for a call.
const CALL_TIMEOUT: Duration = Duration::from_secs(7);
const KEYS: u64 = 12;
/// Lease TTLs, in seconds.
const TTLS: [i64; 4] = [2, 3, 6, 15];
/// Threshold values small enough to be reached with only a few keys.
const SMALL: [(&str, u64); 5] = [
    ("etcd-apply-keys", 2),
    ("etcd-long-lease-seconds", 2),
    ("etcd-page-rows", 2),
    ("etcd-part-bytes", 150),
    ("etcd-tail-bytes", 4000),
];

/// Runs one seed. The error describes the violation.
pub fn search(seed: u64) -> Result<(), String> {
    let mut rng = Rng::new(seed);
    let setup = Setup {
        seed,
        round_trip: rng.duration(millis(2), millis(60)),
        config: if rng.chance(0.5) { "" } else { "etcd.lease-checkpoints = false" },
        thresholds: SMALL.into_iter().filter(|_| rng.chance(0.3)).collect(),
    };
    simulate(setup, async |cluster| {
        let mut forks = |count| Vec::from_iter((0..count).map(|_| rng.fork()));
        join4(
            join_all(forks(2).into_iter().map(|rng| write(cluster, rng))),
            join_all(forks(2).into_iter().map(|rng| read(cluster, rng))),
            join_all(forks(3).into_iter().map(|rng| hold_leases(cluster, rng))),
            inject_faults(cluster, rng.fork()),
        )
        .await;
        sleep(SETTLE_TIME).await;
        audit(cluster).await
    })?
}

fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

fn key(rng: &mut Rng) -> String {
    format!("key/{:02}", rng.below(KEYS))
}

fn any_node(rng: &mut Rng) -> usize {
    rng.below(NODES as u64) as usize
}

/// Sleeps for up to `pause`, and returns a client of a random node, or `None` if the run is over.
async fn next_client(cluster: &Cluster, rng: &mut Rng, pause: Duration) -> Option<Client> {
    sleep(rng.duration(millis(1), pause)).await;
    (cluster.now() < LENGTH).then(|| cluster.client(any_node(rng)))
}

/// Runs `call` with a timeout. Errors are ignored, because any call may fail and the oracle checks its effects.
async fn attempt<T, E>(call: impl Future<Output = Result<T, E>>) -> Option<T> {
    timeout(CALL_TIMEOUT, call).await.ok()?.ok()
}

async fn write(cluster: &Cluster, mut rng: Rng) {
    while let Some(client) = next_client(cluster, &mut rng, millis(300)).await {
        match rng.below(20) {
            0 => drop(attempt(client.delete("key/0")).await),
            1 => drop(attempt(client.compact(cluster.head().revision)).await),
            2..6 => drop(attempt(client.delete(&key(&mut rng))).await),
            _ => drop(attempt(client.put(&key(&mut rng), &rng.nonzero_id().to_string(), 0)).await),
        }
    }
}

async fn read(cluster: &Cluster, mut rng: Rng) {
    while let Some(client) = next_client(cluster, &mut rng, millis(300)).await {
        let revision = if rng.chance(0.3) { (cluster.head().revision - rng.below(5) as i64).max(1) } else { 0 };
        let request = match rng.below(3) {
            0 => RangeRequest { key: key(&mut rng).into(), ..RangeRequest::default() },
            _ => RangeRequest { limit: rng.below(5) as i64, ..prefix("key/") },
        };
        attempt(client.range(RangeRequest { revision, ..request })).await;
    }
}

/// Repeatedly acquires a lease, renews it a few times, and abandons it.
async fn hold_leases(cluster: &Cluster, mut rng: Rng) {
    while let Some(client) = next_client(cluster, &mut rng, millis(500)).await {
        let id = (rng.nonzero_id() >> 2) as i64 + 1;
        let ttl = TTLS[rng.below(TTLS.len() as u64) as usize];
        if attempt(client.grant(id, ttl)).await.is_none() {
            continue;
        }
        attempt(client.put(&format!("leased/{id}"), "", id)).await;
        for _ in 0..rng.below(4) {
            let Some(client) = next_client(cluster, &mut rng, millis(700 * ttl as u64)).await else { return };
            if rng.chance(0.2) {
                attempt(client.time_to_live(id)).await;
            } else {
                attempt(client.keep_alive(id)).await;
            }
        }
    }
}

async fn inject_faults(cluster: &Cluster, mut rng: Rng) {
    let mut fates = rng.fork();
    let share = [0.0, 0.01, 0.05][rng.below(3) as usize];
    cluster.decide(move |_| {
        let time = if fates.chance(0.8) {
            fates.duration(millis(1), millis(500))
        } else {
            fates.duration(millis(1), CALL_TIMEOUT)
        };
        let all = [Fate::Refuse, Fate::Hold(time), Fate::HoldAnswer(time), Fate::Postpone(time), Fate::Lose];
        if fates.chance(share) { all[fates.below(all.len() as u64) as usize] } else { Fate::Pass }
    });
    while next_client(cluster, &mut rng, millis(3000)).await.is_some() {
        let victim = cluster.sequencer().filter(|_| rng.chance(0.8)).unwrap_or_else(|| any_node(&mut rng));
        let successor = (victim + 1 + rng.below(2) as usize) % NODES;
        let time = rng.duration(millis(300), millis(5000));
        match rng.below(8) {
            0 => cluster.elect(successor, &[]),
            1 | 2 => {
                let rows = rows::RowKeyBuilder::for_keyspace("");
                let boundaries = [
                    rows.current_value_key(key(&mut rng).as_bytes()),
                    rows.log_row_key(0),
                    rows.head_row_key(),
                    rows.applier_id_key(),
                ];
                let boundary = boundaries[rng.below(6).saturating_sub(2) as usize].clone();
                cluster.rows(|stored| stored.split(boundary));
            }
            3 => {
                cluster.kill(victim);
                cluster.elect(successor, &[]);
                sleep(time).await;
                cluster.start(victim);
            }
            4 => {
                cluster.isolate(victim, true);
                cluster.elect(successor, &[victim]);
                sleep(time).await;
                cluster.isolate(victim, false);
                cluster.elect(successor, &[]);
            }
            5 => {
                cluster.fill_disks(true);
                sleep(time).await;
                cluster.fill_disks(false);
            }
            _ => {
                cluster.elect(successor, &[victim]);
                join(cluster.suspend(victim, time), renew_at(cluster, victim, time)).await;
                cluster.elect(successor, &[]);
            }
        }
    }
    cluster.decide(|_| Fate::Pass);
}

/// Sends keep-alives for all leases to a node just before it resumes after `time`. Its sequencer may have been replaced
/// by then.
async fn renew_at(cluster: &Cluster, node: usize, time: Duration) {
    sleep(time - millis(1)).await;
    let client = cluster.client(node);
    join_all(leases(cluster).into_iter().map(|id| attempt(client.keep_alive(id)))).await;
}

fn leases(cluster: &Cluster) -> Vec<i64> {
    let range = rows::RowKeyBuilder::for_keyspace("").lease_key_range();
    let id = |key: &[u8]| i64::from_be_bytes(*key.last_chunk().expect("the key ends with the id"));
    cluster.rows(|stored| stored.scan(&range, stored.now()).map(|(key, _)| id(&key)).collect())
}

async fn audit(cluster: &Cluster) -> Result<(), String> {
    if let Some(id) = leases(cluster).first() {
        return Err(format!("lease {id} is still there {SETTLE_TIME:?} after the last fault"));
    }
    for client in (0..NODES).map(|node| cluster.client(node)) {
        let failed = |why| format!("a call fails {SETTLE_TIME:?} after the last fault: {why}");
        client.put("last", "", 0).await.map_err(failed)?;
        client.range(prefix("key/")).await.map_err(failed)?;
        if let Some(kv) = client.range(prefix("leased/")).await.map_err(failed)?.kvs.first() {
            return Err(format!("{kv:?} has outlived its lease"));
        }
    }
    Ok(())
}
