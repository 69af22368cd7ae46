//! The load of `bench.sh` and `scale.sh` through the Rust client: `rust-client set|get KEYS TASKS SECONDS NODE...`.
//!
//! A value that is read must be whole and of its key.

#![allow(clippy::disallowed_methods, reason = "a benchmark runs in the real world")]

mod load;

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use matrixkv::{
    client::Client,
    env::{Env, real::RealEnv},
};
use matrixkv_base::types::Instant;

use crate::load::{is_value_of, key, report, value};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Asks until `end`. Returns the time of each request, and whether its answer was right.
async fn ask(env: RealEnv, client: Arc<Client>, writes: bool, keys: u64, end: Instant) -> Vec<(Duration, bool)> {
    let (mut rng, mut requests) = (env.rng(), Vec::new());
    while env.now() < end {
        let (number, began) = (rng.below(keys), env.now());
        let key = key(number);
        let is_right = if writes {
            client.set(key, value(number, env.unix_time().as_micros() as u64)).await.map(|_| true)
        } else {
            client.get(key).await.map(|found| found.is_some_and(|found| is_value_of(number, &found.value)))
        };
        // The table only counts it, and could not tell an election from a wrong value.
        let is_right = is_right.inspect_err(|error| eprintln!("a request failed: {error}")).unwrap_or(false);
        requests.push((env.now().since(began), is_right));
    }
    requests
}

fn main() {
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    let [op, keys, tasks, seconds, nodes @ ..] = &arguments[..] else {
        return println!("tests/bench/scale.sh runs this benchmark");
    };
    let [keys, tasks, seconds] = [keys, tasks, seconds].map(|number| number.parse::<u64>().expect("a number"));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("the system has files");
    runtime.block_on(async {
        let (env, client) = (RealEnv::new(), Arc::new(Client::new(nodes)));
        let began = env.now();
        let end = began + Duration::from_secs(seconds);
        let tasks = (0..tasks).map(|_| tokio::spawn(ask(env.clone(), client.clone(), op == "set", keys, end)));
        let requests = join_all(tasks).await.into_iter().flat_map(|task| task.expect("no task panics")).collect();
        report(requests, env.now().since(began));
    });
}
