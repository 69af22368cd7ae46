//! A randomized run with clients and faults, checked by the oracle. After the faults end, the keyspace must become
//! available again, and all leases must expire.

use std::time::Duration;

use futures_util::future::{join, join_all, join3};
use madsim::time::{sleep, timeout};
use matrixkv_base::types::Rng;
use matrixkv_etcd::{
    Code, Status,
    proto::{Empty, LockRequest, RangeRequest, WatchCreateRequest, WatchRequest, WatchResponse},
    rows,
};

use crate::{
    client::{Client, prefix},
    cluster::{Cluster, NODES, simulate},
    world::{Fate, Kind, Setup},
};

/// How long the clients and the faults run.
const LENGTH: Duration = Duration::from_secs(30);
/// The wait before the final audit. It exceeds the longest delayed access, the longest lease and a failover combined.
const SETTLE_TIME: Duration = Duration::from_secs(40);
/// The client's timeout for a call.
const CALL_TIMEOUT: Duration = Duration::from_secs(7);
const KEYS: u64 = 12;
/// The name of the lock. Its candidates' keys have leases.
const LOCK: &str = "leased/lock";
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
        let writers = join_all(forks(3).into_iter().map(|rng| write(cluster, rng)));
        let readers = join(
            join_all(forks(2).into_iter().map(|rng| read(cluster, rng))),
            join_all(forks(2).into_iter().map(|rng| watch(cluster, rng))),
        );
        let holders = join(
            join_all(forks(3).into_iter().map(|rng| hold_leases(cluster, rng))),
            join_all(forks(3).into_iter().map(|rng| contend(cluster, rng))),
        );
        let ((puts, ..), ()) = join(join3(writers, readers, holders), inject_faults(cluster, rng.fork())).await;
        sleep(SETTLE_TIME).await;
        for (value, allowed) in puts.concat() {
            let count = cluster.world.state().oracle.count_puts(&value);
            if count > allowed {
                return Err(format!("the put of {value} is applied {count} times, and its response allows {allowed}"));
            }
        }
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

/// Returns the value of each put, with the number of times that it may have been applied.
async fn write(cluster: &Cluster, mut rng: Rng) -> Vec<(String, usize)> {
    let mut puts = Vec::new();
    while let Some(client) = next_client(cluster, &mut rng, millis(300)).await {
        match rng.below(20) {
            0 => drop(attempt(client.delete("key/0")).await),
            1 => drop(attempt(client.compact(cluster.head().revision)).await),
            2..6 => drop(attempt(client.delete(&key(&mut rng))).await),
            _ => {
                let value = rng.nonzero_id().to_string();
                let outcome = timeout(CALL_TIMEOUT, client.put(&key(&mut rng), &value, 0)).await;
                let is_refused = matches!(outcome, Ok(Err(status)) if !is_unknown(&status));
                puts.push((value, usize::from(!is_refused)));
            }
        }
    }
    puts
}

/// Returns whether a write that failed with `status` may still have taken effect.
pub fn is_unknown(status: &Status) -> bool {
    *status == Status::TIMED_OUT || status.code == Code::UNKNOWN
}

/// Watches one key or most of them, through one node after the other. The watcher reads slowly at times, so that
/// compactions overtake it.
async fn watch(cluster: &Cluster, mut rng: Rng) {
    let (keys, mut next) = (if rng.chance(0.5) { key(&mut rng) } else { "key/0".into() }, 2);
    while let Some(client) = next_client(cluster, &mut rng, millis(500)).await {
        let Some(mut stream) = attempt(client.stream("Watch/Watch")).await else { continue };
        let RangeRequest { key, range_end, .. } = prefix(&keys);
        let create = WatchCreateRequest { key, range_end, start_revision: next, ..Default::default() };
        stream.send(&WatchRequest { create_request: Some(create), ..WatchRequest::default() });
        let until = cluster.now() + rng.duration(millis(1), LENGTH / 2);
        while cluster.now() < until.min(LENGTH) {
            if rng.chance(0.05) {
                sleep(rng.duration(millis(1), millis(6000))).await;
            }
            match timeout(millis(1000), stream.next::<WatchResponse>()).await {
                Err(_) => stream.send(&WatchRequest { progress_request: Some(Empty {}), ..WatchRequest::default() }),
                Ok(Ok(response)) if response.canceled => {
                    next = next.max(response.compact_revision);
                    break;
                }
                Ok(Ok(response)) if response.created => {}
                Ok(Ok(response)) => next = cluster.world.state().oracle.check_watch(&keys, next, &response),
                Ok(Err(_)) => break,
            }
        }
    }
}

/// Waits for the lock with one new lease after the other, and often gives up. A holder soon releases the lock.
async fn contend(cluster: &Cluster, mut rng: Rng) {
    while let Some(client) = next_client(cluster, &mut rng, millis(1000)).await {
        let lease = (rng.nonzero_id() >> 2) as i64 + 1;
        attempt(client.grant(lease, TTLS[rng.below(2) as usize])).await;
        let request = LockRequest { name: LOCK.into(), lease, ..LockRequest::default() };
        let locking = client.call("v3lockpb.Lock/Lock", &request);
        let Ok(Ok(granted)) = timeout(rng.duration(millis(100), millis(3000)), locking).await else { continue };
        cluster.world.state().oracle.check_lock(LOCK, &granted);
        sleep(rng.duration(millis(1), millis(1000))).await;
        attempt(client.delete(&String::from_utf8_lossy(&granted.key))).await;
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
    // For some seconds, commits succeed while the applier cannot write the rows of keys.
    let (world, stuck_at) = (cluster.world.clone(), rng.duration(Duration::ZERO, 2 * LENGTH));
    let key_rows = rows::RowKeyBuilder::for_keyspace("").current_value_key(&[]);
    cluster.decide(move |access| {
        if (stuck_at..stuck_at + millis(8000)).contains(&world.now()) && access.is(Kind::Write, &key_rows) {
            return Fate::Refuse;
        }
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
