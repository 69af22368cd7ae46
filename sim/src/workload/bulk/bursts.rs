//! One client sends bursts of one command in Redis pipelines, and each seed prefers one command. The history would be
//! too long for the linearizability checker, so only the sequential model checks these keys.

use std::{ops::Range, time::Duration};

use matrixkv::types::KeyRange;
use serde_json::json;

use crate::{
    check::reads::Read,
    client::{
        BACK_OFF, Client,
        http::Request,
        register::range::write_all,
        resp::{Reply, encode},
    },
    cluster::Cluster,
    knobs::{pick, seeded_rng},
    world::World,
};

pub const PREFIX: &str = "bulk/";

/// The longest pause between two bursts.
const PAUSE_MAX: Duration = Duration::from_secs(8);

/// The number of keys in one pipeline, and in one `MSET`.
const PIPELINE: usize = 250;
const KEYS_OF_MSET: usize = 50;

const TTL_MILLIS_MAX: u64 = 5000;

/// The command of a burst.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Burst {
    Set,
    /// `SET` with a TTL of this many milliseconds.
    SetExpiring(u64),
    SetMany,
    Delete,
    Get,
    /// A single range deletion of all the burst's keys, over HTTP.
    DeleteRange,
}

fn key(number: usize) -> String {
    format!("{PREFIX}{number:06}")
}

/// Writes `count` keys, and then sends bursts until `until`. Must run on the watcher's machine.
pub async fn load(world: World, count: usize, until: Duration) {
    let (mut client, mut rng) = (Client::of_watcher(&world), seeded_rng(world.knobs().seed, "bulk"));
    let (preferred, mut loaded) = (rng.below(6) as usize, 0);
    while world.now() < until {
        let node = client.draw_node(&mut rng);
        if loaded < count {
            loaded = send_burst(&mut client, node, Burst::SetMany, loaded..count, until).await;
            world.sleep(BACK_OFF.1).await;
            continue;
        }
        let expiring = Burst::SetExpiring(rng.between(1, TTL_MILLIS_MAX));
        let bursts = [Burst::Set, expiring, Burst::SetMany, Burst::Delete, Burst::Get, Burst::DeleteRange];
        let burst = if rng.chance(0.5) { bursts[preferred] } else { pick(&mut rng, &bursts) };
        let first = rng.below(count as u64) as usize;
        let length = rng.between(1, count as u64 / 3 + 1) as usize;
        send_burst(&mut client, node, burst, first..count.min(first + length), until).await;
        world.think(rng.duration(Duration::ZERO, PAUSE_MAX).min(until.saturating_sub(world.now()))).await;
    }
}

/// Sends a command for each key in `numbers`, stopping at `until`. Returns the first key of the pipeline that failed,
/// or the end of the range if none did.
async fn send_burst(
    client: &mut Client<World>,
    node: usize,
    burst: Burst,
    numbers: Range<usize>,
    until: Duration,
) -> usize {
    if burst == Burst::DeleteRange {
        let (start, end, sent) = (key(numbers.start), key(numbers.end), client.now());
        let request = Request::post("/delete-range", json!({ "start": start, "end": end }));
        if write_all(client, node, request, &[]).await.is_ok() {
            let what = format!("the deletion of a range through node{node}, as a read,");
            let read = Read::new(what, sent..=client.now(), KeyRange { start: start.into(), end: end.into() });
            client.cluster.record().observer.requests().note_read(read);
        }
        return numbers.end;
    }
    let value = client.new_value(0);
    for first in numbers.clone().step_by(PIPELINE).take_while(|_| client.now() < until) {
        let keys: Vec<_> = (first..numbers.end).take(PIPELINE).map(key).collect();
        if !send_pipeline(client, node, burst, &keys, &value).await {
            return first;
        }
    }
    numbers.end
}

/// Sends one pipeline, and returns whether all its commands succeeded.
async fn send_pipeline(client: &Client<World>, node: usize, burst: Burst, keys: &[String], value: &str) -> bool {
    let (record, sent) = (client.cluster.record(), client.now());
    let Ok(mut connection) = client.connect_redis(node).await else { return false };
    let commands = keys.chunks(if burst == Burst::SetMany { KEYS_OF_MSET } else { 1 });
    let encoded: Vec<u8> = commands.clone().flat_map(|keys| command(burst, keys, value)).collect();
    connection.write(&encoded).await;
    let mut is_done = true;
    for keys in commands {
        let outcome = connection.read().await.and_then(Reply::into_value);
        client.require_served(node, sent, &outcome, || format!("a burst on {}", keys[0]));
        is_done &= outcome.is_ok();
        if !matches!(burst, Burst::Get | Burst::Delete) {
            keys.iter().for_each(|key| client.note_write(key, value, &outcome));
        } else if let Ok(found) = &outcome {
            // An acknowledged deletion counts as a read that finds the key missing.
            let what = format!("a {} through node{node}", if burst == Burst::Get { "GET" } else { "DEL, as a read," });
            let read = Read::of_key(what, sent..=client.now(), keys[0].as_bytes(), found.as_deref().map(str::as_bytes));
            record.observer.requests().note_read(read);
        }
    }
    record.count("keys in bursts", if is_done { keys.len() as u64 } else { 0 });
    is_done
}

/// Encodes the burst's command for `keys`.
fn command(burst: Burst, keys: &[String], value: &str) -> Vec<u8> {
    match burst {
        Burst::Set => encode(&["SET", &keys[0], value]),
        Burst::SetExpiring(millis) => encode(&["SET", &keys[0], value, "PX", &millis.to_string()]),
        Burst::SetMany => {
            encode(&Vec::from_iter(["MSET"].into_iter().chain(keys.iter().flat_map(|key| [key.as_str(), value]))))
        }
        Burst::Delete | Burst::DeleteRange => encode(&["DEL", &keys[0]]),
        Burst::Get => encode(&["GET", &keys[0]]),
    }
}
