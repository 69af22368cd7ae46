//! Measures the cost of consistent scans in simulated time, and tests consistent snapshots on slow disks.

use std::{cell::Cell, time::Duration};

use futures_util::future::{join, join_all, join3};
use matrixkv::{client::Client, probe};
use matrixkv_sim::testing::{Sim, Test, TestEnv};
use serde_json::{Value, json};

use crate::support::{millis, secs};

const CLIENTS: usize = 10;

/// A cluster without faults, and with the default `cut-pause-max` and `request-deadline`.
fn calm(nodes: usize, disk_latency: &str) -> Test {
    let knobs =
        format!("nodes = {nodes}\nrequest-deadline = '5s'\ndisk-latency = ['{disk_latency}', '{disk_latency}']");
    Test::new().seeds(1..2).plan(&format!("heal-at = '1s'\n[knobs]\n{knobs}"))
}

fn client(sim: &Sim, number: usize) -> Client<TestEnv> {
    let nodes = sim.nodes();
    Client::with_env(sim.env(), [nodes[number % nodes.len()].clone()])
}

async fn ask(client: &Client<TestEnv>, method: &str, path: &str, body: &Value) -> Result<Value, String> {
    let body = if body.is_null() { String::new() } else { body.to_string() };
    let answer = client.request(method, path, None, body.as_bytes()).await.map_err(|error| error.to_string())?;
    let text = String::from_utf8_lossy(&answer.body);
    if answer.status == 200 { Ok(serde_json::from_str(&text).unwrap()) } else { Err(text.into()) }
}

/// Splits the keys `busy/N` over three shards, and `idle/a` and `idle/z` over two, of which the first also has busy
/// keys.
async fn split(sim: &Sim) {
    sim.healed().await;
    let client = client(sim, 0);
    for key in ["busy/3", "busy/6", "idle/m"] {
        while ask(&client, "POST", "/split", &json!({ "key": key })).await.is_err() {
            sim.sleep(millis(200)).await;
        }
    }
    for key in ["idle/a", "idle/z"] {
        client.set(key, "v").await.unwrap();
    }
    sim.heal().await;
}

/// Repeats `request` from ten clients until `until`, sleeping for `pause` after each. Returns the mean latency.
async fn repeat(
    sim: &Sim,
    until: Duration,
    pause: Duration,
    request: impl AsyncFn(&Client<TestEnv>, usize),
) -> Duration {
    let (time, count) = (Cell::new(Duration::ZERO), Cell::new(0));
    let work = async |number| {
        let client = client(sim, number);
        while sim.now() < until {
            let began = sim.now();
            request(&client, number).await;
            time.set(time.get() + (sim.now() - began));
            count.set(count.get() + 1);
            sim.sleep(pause).await;
        }
    };
    join_all((0..CLIENTS).map(work)).await;
    time.get() / count.get()
}

async fn write(sim: &Sim, until: Duration) {
    let set = async |client: &Client<TestEnv>, number| client.set(format!("busy/{number}"), "v").await.unwrap();
    repeat(sim, until, Duration::ZERO, set).await;
}

/// Each client moves money between two accounts of its own, in two shards.
async fn transfer(sim: &Sim, until: Duration) -> Duration {
    let add =
        |shard: usize, number, by| json!({ "op": "add", "key": format!("busy/{}-{number}", shard % 9), "by": by });
    let transfer = async |client: &Client<TestEnv>, number| {
        let steps = [add(number, number, -1), add(number + 3, number, 1)];
        ask(client, "POST", "/txn", &json!({ "then": steps })).await.unwrap();
    };
    repeat(sim, until, Duration::ZERO, transfer).await
}

async fn scan(sim: &Sim, until: Duration, pause: Duration, prefix: &str) -> Duration {
    let path = format!("/scan?prefix={prefix}");
    repeat(sim, until, pause, async |client, _| drop(ask(client, "GET", &path, &Value::Null).await.unwrap())).await
}

/// Takes a snapshot every five seconds, as a continuous backup does. Returns the times at which one succeeded.
async fn take_points(sim: &Sim, until: Duration) -> Vec<Duration> {
    let (client, mut times) = (client(sim, 1), Vec::new());
    while sim.now() < until {
        let next = sim.now() + secs(5);
        if let Ok(answer) = ask(&client, "POST", "/cuts", &Value::Null).await {
            times.push(sim.now());
            let path = format!("/cuts?cut={}", answer["cut"].as_str().unwrap());
            ask(&client, "DELETE", &path, &Value::Null).await.unwrap();
        }
        sim.sleep(next.saturating_sub(sim.now())).await;
    }
    times
}

/// The scanned range spans two shards, and keys outside of it in the first shard are written continuously.
#[test]
fn scans_of_keys_that_nobody_writes_pause_no_store() {
    calm(3, "1ms").run(|sim| async move {
        split(&sim).await;
        for (prefix, must_pause) in [("idle/", false), ("busy/", true)] {
            probe::take_hit_counts();
            let until = sim.now() + millis(100);
            join(write(&sim, until), scan(&sim, until, millis(10), prefix)).await;
            assert_eq!(probe::take_hit_counts().contains_key("a write waits for a cut"), must_pause, "{prefix}");
        }
    });
}

/// A store responds in time, but omits the shards that have writes in flight. The snapshot's write pause must still
/// grow.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn snapshots_succeed_on_slow_disks() {
    calm(5, "100ms").run(|sim| async move {
        split(&sim).await;
        let until = sim.now() + secs(30);
        let (_, points) = join(write(&sim, until), take_points(&sim, until)).await;
        assert!(points.len() >= 5, "{points:?}");
    });
}

#[test]
#[ignore = "long: run by `just soak`"]
fn scans_of_busy_keys_keep_their_bounds_on_slow_disks_beside_snapshots() {
    calm(3, "50ms").run(|sim| async move {
        split(&sim).await;
        let usual_write = transfer(&sim, sim.now() + secs(4)).await;
        let until = sim.now() + secs(20);
        let (write, scan, points) =
            join3(transfer(&sim, until), scan(&sim, until, millis(200), "busy/"), take_points(&sim, until)).await;
        assert!(scan <= write * 20 && write * 8 <= usual_write * 10, "{scan:?}, {write:?}, {usual_write:?}");
        assert!(points.len() >= 3, "{points:?}");
    });
}
