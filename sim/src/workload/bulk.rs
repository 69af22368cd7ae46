//! Thousands of keys, and bursts of one command on them: a load, an expiry of many keys at once, a mass deletion. One
//! client sends Redis pipelines, and each seed prefers one command.
//!
//! The history would be too long for the linearizability checker. But no other client writes these keys, so a read must
//! find the last acknowledged write of its key, or one whose outcome is unknown.

use std::{ops::Range, time::Duration};

use matrixkv::{client::Client as Program, types::Rng};
use serde_json::json;

use super::{
    client::{BACK_OFF, Client, Observed},
    lifetime::fast_clocks,
    redis::connect,
    resp::{Reply, encode},
};
use crate::{
    check::Invariant,
    cluster::Cluster,
    knobs::{READERS, pick, seeded_rng},
    plan::Plan,
    show,
    world::World,
};

/// How the keys begin, and the first key behind them.
const PREFIX: &str = "bulk/";
const END: &str = "bulk0";

/// The longest pause between two bursts.
const PAUSE_MAX: Duration = Duration::from_secs(8);

/// Commands that are sent before their replies are read.
const PIPELINE: usize = 250;

/// Keys of one `MSET`.
const KEYS_OF_MSET: usize = 50;

/// The longest TTL, and the time after its end by which a calm cluster has removed all keys of a burst.
const TTL_MILLIS_MAX: u64 = 5000;
const EXPIRY_GRACE: Duration = Duration::from_secs(2);

/// The time for a scan of all keys in a calm cluster.
const AUDIT_WITHIN: Duration = Duration::from_secs(20);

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
#[derive(Clone, Default)]
struct Written {
    value: Option<String>,
    asked: Duration,
    ttl: Option<Duration>,
}

/// The writes whose value a key may have.
#[derive(Clone, Default)]
struct Possible {
    acknowledged: Written,
    /// Each may take effect at any later time.
    unknown: Vec<Written>,
}

/// The client, and what it knows of its keys.
pub struct Bulk {
    client: Client<World>,
    rng: Rng,
    keys: Vec<Possible>,
}

fn key(number: usize) -> String {
    format!("{PREFIX}{number:06}")
}

/// Writes all keys, and sends bursts until the end of `plan`. To be run on the watcher's machine.
pub async fn load_bulk(world: World, plan: Plan) -> Bulk {
    let (knobs, count) = (world.knobs(), world.knobs().bulk_keys);
    let mut client = Client::new(world.clone(), knobs.clients + READERS);
    client.clocks = fast_clocks(&plan);
    let mut bulk = Bulk { client, rng: seeded_rng(knobs.seed, "bulk"), keys: vec![Possible::default(); count] };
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

impl Bulk {
    /// Sends one command for each of `numbers` through one node, until `until`. Gives the first key of a pipeline that
    /// was not done.
    async fn burst(&mut self, burst: Burst, numbers: Range<usize>, until: Duration) -> usize {
        let world = self.client.cluster.clone();
        let node = self.rng.below(world.knobs().nodes as u64) as usize;
        let ttl = (burst == Burst::SetExpiring).then(|| Duration::from_millis(self.rng.between(1, TTL_MILLIS_MAX)));
        let value = matches!(burst, Burst::Set | Burst::SetExpiring | Burst::SetMany).then(|| self.client.new_value(0));
        let mut write = Written { value, asked: world.now(), ttl };
        if burst == Burst::DeleteRange {
            let observed = self.delete_range(node, &numbers).await;
            numbers.clone().for_each(|number| self.keys[number].note(&write, &observed));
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
        super::range::write_all(&mut self.client, node, "/delete-range", body, &[]).await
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
            match &observed {
                Observed::Done(found) if burst == Burst::Get => self.judge(numbers[0], found.as_deref(), node),
                _ if burst == Burst::Get => {}
                _ => numbers.iter().for_each(|number| self.keys[*number].note(write, &observed)),
            }
            is_done &= matches!(observed, Observed::Done(_));
        }
        self.client.cluster.record().count("keys in bursts", if is_done { numbers.len() as u64 } else { 0 });
        is_done
    }

    /// A read of a key through `node` has just found this.
    fn judge(&self, number: usize, found: Option<&str>, node: usize) {
        let (world, possible) = (&self.client.cluster, &self.keys[number]);
        let may_be_over = |write: &Written| {
            let counted = world.now() - write.asked + self.client.clocks.gain(write.asked, world.now());
            // Shards count whole milliseconds.
            write.ttl.is_some_and(|ttl| ttl <= counted + Duration::from_millis(2))
        };
        if !possible.writes().any(|write| write.value.as_deref() == found || found.is_none() && may_be_over(write)) {
            let (key, last) = (world.record().observer.key(&key(number)), &possible.acknowledged);
            let (value, at) = (&last.value, show::time(last.asked));
            let message = format!("node{node} finds {found:?} in {key}, whose last write, at {at}, left {value:?}");
            world.record().violation(Invariant::Linearizable, world.now(), message);
        }
    }

    /// Scans all keys of the calm cluster when every TTL is over. To be run on the watcher's machine.
    pub async fn audit(mut self) {
        let world = self.client.cluster.clone();
        world.sleep(Duration::from_millis(TTL_MILLIS_MAX) + EXPIRY_GRACE).await;
        let (node, until) = (pick(&mut self.rng, &world.nodes_up()), world.now() + AUDIT_WITHIN);
        let program = Program::with_env(self.client.env.clone(), [world.client_address(node)]);
        let (mut found, mut next) = (std::collections::BTreeMap::new(), Some(PREFIX.into()));
        while let Some(start) = next.clone().filter(|start: &bytes::Bytes| **start < *END.as_bytes()) {
            match program.scan(start, 700).await {
                Ok(page) => {
                    found.extend(page.rows);
                    next = page.next;
                }
                Err(_) if world.now() < until => world.sleep(BACK_OFF.1).await,
                Err(why) => {
                    let message = format!("node{node} does not scan {PREFIX}: {why}");
                    return world.record().violation(Invariant::Converged, world.now(), message);
                }
            }
        }
        for number in 0..self.keys.len() {
            let value = found.get(key(number).as_bytes()).map(|value| String::from_utf8_lossy(value));
            self.judge(number, value.as_deref(), node);
            let is_found = |write: &&Written| value.is_some() && write.value.as_deref() == value.as_deref();
            if self.keys[number].writes().find(is_found).is_some_and(|write| write.ttl.is_some()) {
                let message = format!("{} is still there after its TTL", world.record().observer.key(&key(number)));
                return world.record().violation(Invariant::Converged, world.now(), message);
            }
        }
        world.record().count("scans of thousands of keys", 1);
    }
}

impl Possible {
    fn note(&mut self, write: &Written, observed: &Observed) {
        match observed {
            Observed::Done(_) => self.acknowledged = write.clone(),
            Observed::Unknown => self.unknown.push(write.clone()),
            Observed::Refused | Observed::Unmet => {}
        }
    }

    fn writes(&self) -> impl Iterator<Item = &Written> {
        self.unknown.iter().chain([&self.acknowledged])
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
