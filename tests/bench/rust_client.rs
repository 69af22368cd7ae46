//! The load of `bench.sh` and `scale.sh` through the Rust client: `rust-client set|get KEYS TASKS SECONDS NODE...`.
//!
//! Keys, values and the printed line are those of `client/main.c`. A value that is read must be whole and of its key.

#![allow(clippy::disallowed_methods, reason = "a benchmark runs in the real world")]

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use matrixkv::{
    client::Client,
    env::{Env, real::RealEnv},
    types::Instant,
};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const HEAD_BYTES: usize = 24;
const VALUE_BYTES: usize = 1000;

/// The eight bytes that fill the value with this stamp.
fn filler(stamp: u64) -> String {
    format!("{:08}", stamp % 997 * 7919)
}

fn value(key: u64, stamp: u64) -> String {
    format!("{key:08}{stamp:016}") + &filler(stamp).repeat((VALUE_BYTES - HEAD_BYTES) / 8)
}

/// It builds no value to compare with, since this program shares its cores with the nodes.
fn is_value_of(key: u64, found: &[u8]) -> bool {
    let Some((head, rest)) = found.split_at_checked(HEAD_BYTES).filter(|_| found.len() == VALUE_BYTES) else {
        return false;
    };
    let number = |digits| str::from_utf8(digits).ok()?.parse::<u64>().ok();
    let has_filler = |stamp| rest.starts_with(filler(stamp).as_bytes()) && rest.starts_with(&rest[8..]);
    number(&head[..8]) == Some(key) && number(&head[8..]).is_some_and(has_filler)
}

/// Asks until `end`. Returns the time of each request, and whether its answer was right.
async fn ask(env: RealEnv, client: Arc<Client>, writes: bool, keys: u64, end: Instant) -> Vec<(Duration, bool)> {
    let (mut rng, mut requests) = (env.rng(), Vec::new());
    while env.now() < end {
        let (number, began) = (rng.below(keys), env.now());
        let key = format!("bench-{number:09}");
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
    let mut requests = runtime.block_on(async {
        let (env, client) = (RealEnv::new(), Arc::new(Client::new(nodes)));
        let end = env.now() + Duration::from_secs(seconds);
        let tasks = (0..tasks).map(|_| tokio::spawn(ask(env.clone(), client.clone(), op == "set", keys, end)));
        join_all(tasks).await.into_iter().flat_map(|task| task.expect("no task panics")).collect::<Vec<_>>()
    });
    requests.sort_unstable();
    let (count, wrong) = (requests.len(), requests.iter().filter(|(_, is_right)| !is_right).count());
    let millis = |percent: usize| requests[count * percent / 100].0.as_secs_f64() * 1000.0;
    println!("{count} {} {:.3} {:.3} {wrong}", (count - wrong) as u64 / seconds, millis(50), millis(99));
}
