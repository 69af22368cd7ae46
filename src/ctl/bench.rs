//! `ctl bench`: writes and reads random keys for a given time and reports latencies, with separate figures for writes
//! during shard splits.
//!
//! A rejected request is retried immediately. A write with an unknown outcome is retried too, within its client
//! session. Latency is measured from a request's scheduled start to its success, so a leaderless shard shows up as one
//! slow write, or as many if the rate is fixed. `/shards` reports a split with some delay, so a write is attributed to
//! a split if it was in flight during the second before the split was observed.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use anyhow::{Result, bail};
use matrixkv_base::types::{Instant, Rng};
use matrixkv_client::{
    Failure,
    api::cluster::Shards,
    http::{Answer, format_error_response},
    key_path,
    tool::{self, ToolClient},
};
use matrixkv_env::Platform;
use serde::de::IgnoredAny;
use serde_json::json;

use super::{CommandStatus, decode, send_request};
use crate::out;

/// The interval at which `/shards` is polled for splits.
const SPLIT_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long a split may take to show up in `/shards`.
const SPLIT_DETECTION_DELAY: Duration = Duration::from_secs(1);
/// How long a request is retried before the benchmark fails.
const REQUEST_RETRY_TIMEOUT: Duration = Duration::from_secs(5 * 60);

/// The options of a benchmark run.
#[derive(Clone, Copy, Debug)]
pub(super) struct BenchOptions {
    pub clients: usize,
    pub key_count: u64,
    pub value_bytes: usize,
    pub duration: Duration,
    /// The total requests per second of all clients, or `None` to send as fast as possible.
    pub requests_per_second: Option<u64>,
    /// The percentage of requests that are reads.
    pub read_percent: u64,
}

impl BenchOptions {
    /// Returns the time between two requests of one client, or zero if the rate is unlimited.
    fn request_interval(&self) -> Duration {
        self.requests_per_second
            .map_or(Duration::ZERO, |rate| Duration::from_secs_f64(self.clients as f64 / rate as f64))
    }
}

/// The completion time and latency of a successful request.
#[derive(Clone, Copy)]
struct LatencySample {
    finished_at: Instant,
    latency: Duration,
}

/// The results that all clients of a benchmark collect.
#[derive(Default)]
struct BenchResults {
    write_latencies: Mutex<Vec<LatencySample>>,
    read_latencies: Mutex<Vec<LatencySample>>,
    failures: Mutex<Vec<Failure>>,
    /// Set when one of the benchmark's clients fails, so that the other clients stop too.
    is_aborted: AtomicBool,
}

pub(super) async fn bench(env: &Platform, nodes: &[String], options: BenchOptions) -> CommandStatus {
    let before = match count_shards(env, nodes).await {
        Ok(shards) => shards,
        Err(error) => {
            eprintln!("matrixkv: {error:#}");
            return CommandStatus::Failed;
        }
    };
    let cluster_client = Arc::new(ToolClient::for_bench(env, nodes, REQUEST_RETRY_TIMEOUT));
    let results = Arc::new(BenchResults::default());
    let began = env.now();
    let (done, mut finished) = tokio::sync::mpsc::channel::<()>(1);
    for index in 0..options.clients {
        let results = results.clone();
        let done = done.clone();
        let client = BenchClient { env: env.clone(), cluster_client: cluster_client.clone(), index, rng: env.rng() };
        env.spawn("bench", async move {
            client.run(options, began + options.duration, &results).await;
            drop(done);
        });
    }
    drop(done);
    let (splits, after) = poll_splits(env, nodes, before, began + options.duration, &mut finished).await;
    let retried = cluster_client.take_retry_counts();
    let retries = retried.after_refusal + retried.after_unknown_outcome;
    print_bench_report(&results, options, retries, &splits, [before, after], env.now().since(began))
}

/// Polls for splits until `deadline`, then waits for all clients to finish. Returns the time and number of the splits
/// that each poll found, and the final shard count, which also reflects merges.
async fn poll_splits(
    env: &Platform,
    nodes: &[String],
    mut known: usize,
    deadline: Instant,
    finished: &mut tokio::sync::mpsc::Receiver<()>,
) -> (Vec<(Instant, usize)>, usize) {
    let mut splits = Vec::new();
    while env.now() < deadline {
        let current = count_shards(env, nodes).await.unwrap_or(known);
        if current > known {
            splits.push((env.now(), current - known));
        }
        known = current;
        env.sleep(SPLIT_POLL_INTERVAL).await;
    }
    // `recv` returns once every client has dropped its sender.
    let _ = finished.recv().await;
    (splits, known)
}

async fn count_shards(env: &Platform, nodes: &[String]) -> Result<usize> {
    match send_request(env, nodes, "GET", "/shards", &[]).await {
        // Skip decoding the shards: only their count matters, and the work would distort the clients' latencies.
        Ok(Answer { status: 200, body, .. }) => Ok(decode::<Shards<IgnoredAny>>(&body)?.all().len()),
        Ok(Answer { status, .. }) => bail!("GET /shards failed with status {status}"),
        Err(error) => Err(error.into()),
    }
}

/// One benchmark client, with one request in flight at a time.
struct BenchClient {
    env: Platform,
    cluster_client: Arc<ToolClient>,
    /// The index of this client, from 0.
    index: usize,
    rng: Rng,
}

impl BenchClient {
    async fn run(mut self, options: BenchOptions, deadline: Instant, results: &BenchResults) {
        let value = "v".repeat(options.value_bytes);
        let mut writes = Vec::new();
        let mut reads = Vec::new();
        // Stagger the clients, so that their requests are spread evenly over the interval.
        let mut scheduled_at =
            self.env.now() + options.request_interval().mul_f64(self.index as f64 / options.clients as f64);
        while self.env.now() < deadline && !results.is_aborted.load(Ordering::Relaxed) {
            scheduled_at = if options.requests_per_second.is_some() {
                scheduled_at + options.request_interval()
            } else {
                self.env.now()
            };
            // Avoid a zero-length sleep, which would still last until the timer's next millisecond tick.
            if scheduled_at > self.env.now() {
                self.env.sleep(scheduled_at.since(self.env.now())).await;
            }
            let key = format!("bench{:09}", self.rng.below(options.key_count));
            let is_read = self.rng.below(100) < options.read_percent;
            if let Err(failure) = self.put_or_get(&key, (!is_read).then_some(&value)).await {
                results.is_aborted.store(true, Ordering::Relaxed);
                results.failures.lock().expect("lock poisoned").push(failure);
                return;
            }
            let finished_at = self.env.now();
            let requests = if is_read { &mut reads } else { &mut writes };
            requests.push(LatencySample { finished_at, latency: finished_at.since(scheduled_at) });
        }
        results.write_latencies.lock().expect("lock poisoned").extend(writes);
        results.read_latencies.lock().expect("lock poisoned").extend(reads);
    }

    /// Writes `value` to `key`, or reads `key` if `value` is `None`.
    async fn put_or_get(&self, key: &str, value: Option<&str>) -> Result<(), Failure> {
        // The request below names its key in the `key` field as well as in the path, which allows the client to batch
        // it with other requests.
        let path = key_path(key.as_bytes());
        let get = tool::Request { key: Some(key.as_bytes()), ..tool::Request::get(&path) };
        let response = match value {
            Some(value) => {
                self.cluster_client.write(tool::Request { method: "PUT", body: value.as_bytes(), ..get }).await?
            }
            None => self.cluster_client.send_read_with_retries(get).await?,
        };
        let is_done = response.status == 200 || response.status == 404 && value.is_none();
        if is_done { Ok(()) } else { Err(Failure::Invalid(format_error_response(response.status, &response.body))) }
    }
}

fn print_bench_report(
    results: &BenchResults,
    options: BenchOptions,
    retries: u64,
    splits: &[(Instant, usize)],
    [before, after]: [usize; 2],
    elapsed: Duration,
) -> CommandStatus {
    let failures = results.failures.lock().expect("lock poisoned");
    if let Some(unknown) = failures.iter().find(|failure| matches!(failure, Failure::Unknown(_))) {
        eprintln!("matrixkv: a write has an unknown outcome, and may still take effect: {unknown}");
        return CommandStatus::OutcomeUnknown;
    }
    if let Some(failure) = failures.first() {
        eprintln!("matrixkv: {failure}");
        return CommandStatus::Failed;
    }
    let writes = results.write_latencies.lock().expect("lock poisoned");
    let reads = results.read_latencies.lock().expect("lock poisoned");
    let is_near = |write: &&LatencySample| {
        let began = Instant(write.finished_at.0.saturating_sub(write.latency.as_nanos() as u64));
        splits
            .iter()
            .any(|(observed_at, _)| began <= *observed_at && write.finished_at + SPLIT_DETECTION_DELAY >= *observed_at)
    };
    let (near, far): (Vec<LatencySample>, Vec<LatencySample>) = {
        let (near, far): (Vec<&LatencySample>, Vec<&LatencySample>) = writes.iter().partition(is_near);
        (near.into_iter().copied().collect(), far.into_iter().copied().collect())
    };
    let split = splits.iter().map(|(_, count)| count).sum::<usize>();
    let rate = (writes.len() + reads.len()) as f64 / elapsed.as_secs_f64().max(0.001);
    let BenchOptions { clients, key_count: keys, value_bytes, .. } = options;
    let message = format!(
        "{clients} clients, {keys} keys, values of {value_bytes} bytes: {rate:.0} requests a second for {elapsed:.0?}; \
         tried again {retries}; {before} shards, then {after}"
    );
    if out::is_json_output() {
        out::print(json!({
            "message": message, "kind": "summary", "clients": clients, "keys": keys, "value-bytes": value_bytes,
            "requests-per-second": rate, "seconds": elapsed.as_secs_f64(), "retries": retries,
            "shards-before": before, "shards-after": after, "splits": split,
        }));
    } else {
        out::print(message);
    }
    if !reads.is_empty() {
        print_latencies("reads", "all reads          ", &reads);
    }
    print_latencies("writes", "all writes         ", &writes);
    print_latencies("writes-around-splits", &format!("around {split:>4} splits  "), &near);
    print_latencies("other-writes", "otherwise          ", &far);
    CommandStatus::Done
}

/// Prints the latency percentiles of `requests`: as a line that starts with `label`, or as a JSON object of this
/// `kind`.
fn print_latencies(kind: &str, label: &str, requests: &[LatencySample]) {
    let mut times: Vec<Duration> = requests.iter().map(|request| request.latency).collect();
    times.sort();
    let count = times.len();
    let (text, object) = if count == 0 {
        let text = format!("{label}none");
        (text.clone(), json!({ "message": text, "kind": kind, "count": count }))
    } else {
        let at = |part: f64| times[((count - 1) as f64 * part) as usize].as_micros() as f64 / 1000.0;
        let [p50, p99, p999, max] = [0.5, 0.99, 0.999, 1.0].map(at);
        let text =
            format!("{label}{count:>7}: p50 {p50:.1} ms, p99 {p99:.1} ms, p99.9 {p999:.1} ms, the longest {max:.1} ms");
        let object = json!({
            "message": text, "kind": kind, "count": count, "p50-ms": p50, "p99-ms": p99, "p999-ms": p999, "max-ms": max,
        });
        (text, object)
    };
    if out::is_json_output() { out::print(object) } else { out::print(text) }
}
