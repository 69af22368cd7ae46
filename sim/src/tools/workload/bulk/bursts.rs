//! One client sends bursts of one command in Redis pipelines, and each seed prefers one command. The history would be
//! too long for the linearizability checker, so the sequential model alone judges these keys.

use std::{ops::Range, time::Duration};

use matrixkv::types::{KeyRange, Rng};
use serde_json::json;

use crate::{
    check::reads::{Read, Write},
    client::{
        BACK_OFF, Client, Observed,
        redis::connect,
        resp::{Reply, encode},
    },
    cluster::Cluster,
    knobs::{READERS, pick, seeded_rng},
    plan::Plan,
    world::World,
};

/// How the keys begin.
const PREFIX: &str = "bulk/";

/// The longest pause between two bursts.
const PAUSE_MAX: Duration = Duration::from_secs(8);

/// Commands that are sent before their replies are read.
const PIPELINE: usize = 250;

/// Keys of one `MSET`.
const KEYS_OF_MSET: usize = 50;

/// The longest TTL.
const TTL_MILLIS_MAX: u64 = 5000;

/// The command of a burst.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Burst {
    Set,
    SetExpiring,
    SetMany,
    Delete,
    Get,
    /// One deletion of all its keys, over HTTP.
    DeleteRange,
}

const BURSTS: [Burst; 6] =
    [Burst::Set, Burst::SetExpiring, Burst::SetMany, Burst::Delete, Burst::Get, Burst::DeleteRange];

/// A write of a key.
struct Written {
    value: Option<String>,
    asked: Duration,
    ttl: Option<Duration>,
}

/// The client.
pub struct Burster {
    client: Client<World>,
    rng: Rng,
}

fn key(number: usize) -> String {
    format!("{PREFIX}{number:06}")
}

/// Writes `count` keys, and sends bursts until the end of `plan`. To be run on the watcher's machine.
pub async fn load(world: World, plan: Plan, count: usize) -> Burster {
    let client = Client::new(world.clone(), world.knobs().clients + READERS);
    let mut bulk = Burster { client, rng: seeded_rng(world.knobs().seed, "bulk") };
    let (preferred, mut loaded) = (pick(&mut bulk.rng, &BURSTS), 0);
    while world.now() < plan.end_at {
        if loaded < count {
            loaded = bulk.burst(Burst::SetMany, loaded..count, plan.end_at).await;
            world.sleep(BACK_OFF.1).await;
            continue;
        }
        let burst = if bulk.rng.chance(0.5) { preferred } else { pick(&mut bulk.rng, &BURSTS) };
        let first = bulk.rng.below(count as u64) as usize;
        let length = bulk.rng.between(1, count as u64 / 3 + 1) as usize;
        bulk.burst(burst, first..count.min(first + length), plan.end_at).await;
        world.think(bulk.rng.duration(Duration::ZERO, PAUSE_MAX).min(plan.end_at.saturating_sub(world.now()))).await;
    }
    bulk
}

impl Burster {
    /// Sends one command for each of `numbers` through one node, until `until`. Gives the first key of a pipeline that
    /// was not done.
    async fn burst(&mut self, burst: Burst, numbers: Range<usize>, until: Duration) -> usize {
        let world = self.client.cluster.clone();
        let node = self.rng.below(world.knobs().nodes as u64) as usize;
        let ttl = (burst == Burst::SetExpiring).then(|| Duration::from_millis(self.rng.between(1, TTL_MILLIS_MAX)));
        let value = matches!(burst, Burst::Set | Burst::SetExpiring | Burst::SetMany).then(|| self.client.new_value(0));
        let mut write = Written { value, asked: world.now(), ttl };
        if burst == Burst::DeleteRange {
            if let Observed::Done(_) = self.delete_range(node, &numbers).await {
                let range = KeyRange { start: key(numbers.start).into(), end: key(numbers.end).into() };
                let what = format!("the deletion of a range through node{node}, as a read,");
                world.record().observer.requests().note_read(Read::new(what, write.asked..=world.now(), range));
            }
            return numbers.end;
        }
        for first in numbers.clone().step_by(PIPELINE).take_while(|_| world.now() < until) {
            write.asked = world.now();
            if !self.pipeline(node, burst, &write, first..numbers.end.min(first + PIPELINE)).await {
                return first;
            }
        }
        numbers.end
    }

    async fn delete_range(&mut self, node: usize, numbers: &Range<usize>) -> Observed {
        let body = json!({ "start": key(numbers.start), "end": key(numbers.end) });
        crate::client::range::write_all(&mut self.client, node, "/delete-range", body, &[]).await
    }

    /// Whether all commands were done.
    async fn pipeline(&mut self, node: usize, burst: Burst, write: &Written, numbers: Range<usize>) -> bool {
        let Some(Ok(mut connection)) = self.client.in_time(connect(&self.client, node)).await else { return false };
        let numbers = Vec::from_iter(numbers);
        let commands = numbers.chunks(if burst == Burst::SetMany { KEYS_OF_MSET } else { 1 });
        let requests: Vec<u8> = commands.clone().flat_map(|numbers| encode(&words(burst, numbers, write))).collect();
        let mut is_open = self.client.in_time(connection.send(&requests)).await.is_some_and(|sent| sent.is_ok());
        let mut is_done = true;
        for numbers in commands {
            let reply =
                if is_open { self.client.in_time(connection.receive()).await.and_then(Result::ok) } else { None };
            is_open = reply.is_some();
            let observed = observed(reply.as_ref());
            self.client
                .demand_done(write.asked, node, &observed, || format!("a burst on {}: {reply:?}", key(numbers[0])));
            numbers.iter().for_each(|number| self.note(node, *number, burst, write, &observed));
            is_done &= matches!(observed, Observed::Done(_));
        }
        self.client.cluster.record().count("keys in bursts", if is_done { numbers.len() as u64 } else { 0 });
        is_done
    }

    /// Gives the model the outcome of a command on one key. An acknowledged deletion counts as a read of nothing.
    fn note(&self, node: usize, number: usize, burst: Burst, write: &Written, observed: &Observed) {
        let (world, key) = (&self.client.cluster, key(number));
        let (observer, now) = (&world.record().observer, world.now());
        match (&write.value, observed) {
            (Some(value), _) => {
                observer.requests().note_write(Write::new(key.as_bytes(), value.as_bytes(), observed.outcome(), now))
            }
            (None, Observed::Done(found)) => {
                let what =
                    format!("a {} through node{node}", if burst == Burst::Get { "GET" } else { "DEL, as a read," });
                observer.requests().note_read(Read::of_key(
                    what,
                    write.asked..=now,
                    key.as_bytes(),
                    found.as_deref().map(str::as_bytes),
                ));
            }
            (None, _) => {}
        }
    }

    /// Scans all keys. To be run on the watcher's machine.
    pub async fn audit(mut self) {
        let node = pick(&mut self.rng, &self.client.cluster.nodes_up());
        self.client.read_prefix(node, PREFIX).await;
        self.client.cluster.record().count("scans of thousands of keys", 1);
    }
}

/// The command of a burst for these keys.
fn words(burst: Burst, numbers: &[usize], write: &Written) -> Vec<String> {
    let name = match burst {
        Burst::Set | Burst::SetExpiring => "SET",
        Burst::SetMany => "MSET",
        Burst::Delete | Burst::DeleteRange => "DEL",
        Burst::Get => "GET",
    };
    let pairs = numbers.iter().flat_map(|number| [key(*number)].into_iter().chain(write.value.clone()));
    let ttl = write.ttl.into_iter().flat_map(|ttl| ["PX".into(), ttl.as_millis().to_string()]);
    [name.into()].into_iter().chain(pairs).chain(ttl).collect()
}

fn observed(reply: Option<&Reply>) -> Observed {
    match reply {
        Some(Reply::Text(found)) => Observed::Done(found.as_ref().map(|found| String::from_utf8_lossy(found).into())),
        Some(Reply::Status(_) | Reply::Number(_)) => Observed::Done(None),
        Some(Reply::Error(why)) if why.starts_with("LOADING ") || why.starts_with("NOTDONE ") => Observed::Refused,
        _ => Observed::Unknown,
    }
}
