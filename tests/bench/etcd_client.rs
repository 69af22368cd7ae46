//! The load of `rust_client.rs` through the crate `etcd-client`: `etcd-client set|get KEYS TASKS SECONDS ENDPOINT...`.
//!
//! All tasks share one client with default options, which spreads their requests over the endpoints.

mod load;

use std::time::{Duration, Instant, UNIX_EPOCH};

use etcd_client::{Client, KvClient};
use tokio::task::JoinSet;

use crate::load::{is_value_of, key, report, value};

/// Asks until `end`. Returns the time of each request, and whether its answer was right.
async fn ask(mut client: KvClient, writes: bool, keys: u64, end: Instant) -> Vec<(Duration, bool)> {
    let mut requests = Vec::new();
    while Instant::now() < end {
        let number = fastrand::u64(..keys);
        let began = Instant::now();
        let is_right = if writes {
            let stamp = UNIX_EPOCH.elapsed().expect("the clock is set").as_micros() as u64;
            client.put(key(number), value(number, stamp), None).await.map(|_| true)
        } else {
            let found = client.get(key(number), None).await;
            found.map(|found| matches!(found.kvs(), [row] if is_value_of(number, row.value())))
        };
        let is_right = is_right.inspect_err(|error| eprintln!("a request failed: {error}")).unwrap_or(false);
        requests.push((began.elapsed(), is_right));
    }
    requests
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    let [op, keys, tasks, seconds, endpoints @ ..] = &arguments[..] else {
        return println!("tests/bench/figures.sh runs this benchmark");
    };
    let [keys, tasks, seconds] = [keys, tasks, seconds].map(|number| number.parse::<u64>().expect("a number"));
    let client = Client::connect(endpoints, None).await.expect("the endpoints are addresses");
    let began = Instant::now();
    let end = began + Duration::from_secs(seconds);
    let tasks: JoinSet<_> = (0..tasks).map(|_| ask(client.kv_client(), op == "set", keys, end)).collect();
    report(tasks.join_all().await.concat(), began.elapsed());
}
