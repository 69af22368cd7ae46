//! The registers and their clients.
//!
//! Invariants:
//! - each value is written only once in a run, so that a read shows which write it saw;
//! - each client has its own random generator, or a script;
//! - the requests are recorded as a script that can replay them.

use std::{collections::VecDeque, time::Duration};

use matrixkv::types::Rng;

use super::Keys;
use crate::{
    client::{
        BACK_OFF, Client, Error, FIRST_PAUSE_MAX, Job, Outcome, fast_clocks, has_failed,
        http::WriteId,
        register::{MILLIS_MAX, Operation, export, foreign, once, range, scan},
    },
    cluster::Cluster,
    history::Function,
    knobs::{Knobs, Mix, pick, seeded_rng},
    plan::Plan,
    script::{Act, Step},
};

/// Where the requests of a client come from.
enum Source {
    /// Random requests.
    Random {
        rng: Rng,
        /// The number of requests drawn so far.
        asked: u64,
        /// The cold keys that the client has yet to write. The last one is next, or in flight.
        cold: Vec<usize>,
    },
    /// A fixed list of requests.
    Script(VecDeque<Step>),
}

/// The state with which a client repeats a write after the shards have changed.
#[derive(Default)]
struct Retries {
    /// The client's last write with an id, if it was acknowledged.
    write: Option<Operation>,
    /// The count of splits, merge steps, snapshots and replica openings at the last repetition, and the time of that
    /// repetition.
    changes: u64,
    at: Duration,
    /// The client's first acknowledged writes in sessions.
    in_sessions: Vec<Operation>,
}

/// The maximum number of writes that a client repeats when it finishes.
const FINAL_RETRIES_MAX: usize = 12;

/// The minimum time between two repetitions by one client.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// The final reads of this many keys go through every node. Each further key is read through only one.
const READ_EVERYWHERE: usize = 32;

/// Returns the jobs of all register clients.
pub fn clients<G: Cluster>(cluster: &G, plan: &Plan, own: Keys) -> Vec<Job> {
    let until = plan.end_at;
    let job = |number| -> Job {
        let source = Source::of(plan, cluster.knobs(), own, number);
        let mut client = Client::new(cluster.clone(), number);
        client.clocks = fast_clocks(plan);
        (number, Box::pin(client.work(own, source, until)))
    };
    (0..cluster.knobs().clients).map(job).collect()
}

/// Reads the registers through the running nodes, retrying until `until`.
pub async fn read_all<G: Cluster>(reader: &mut Client<G>, until: Duration) -> Result<(), String> {
    let (nodes, keys) = (reader.cluster.nodes_up(), reader.cluster.knobs().keys);
    for (place, node) in nodes.iter().enumerate() {
        for key in (0..keys).filter(|key| *key < READ_EVERYWHERE || key % nodes.len() == place) {
            reader.retry_until_served(*node, &Operation::get(reader.cluster.knobs().key(key)), until).await?;
        }
    }
    Ok(())
}

/// Writes a sample of registers from across their range, through each node of a healed cluster in turn.
pub async fn write_all<G: Cluster>(mut client: Client<G>) -> Result<(), String> {
    let (nodes, keys, until) =
        (client.cluster.nodes_up(), client.cluster.knobs().keys, client.now() + G::SETTLES_WITHIN);
    for (key, node) in (0..keys).step_by(keys.div_ceil(READ_EVERYWHERE)).zip(nodes.iter().cycle()) {
        client.write_until_served(*node, key, until).await?;
    }
    Ok(())
}

/// Writes each key through one of `nodes` in turn, and reads it through all of them. It runs as client `number`, and
/// records into the history. Requests are retried until `until`, and after that must succeed at the first attempt.
/// Fails with the key that is not served.
pub async fn serve_all<G: Cluster>(
    cluster: G,
    number: usize,
    nodes: Vec<usize>,
    until: Duration,
) -> Result<(), String> {
    let mut client = Client::new(cluster, number);
    for key in 0..client.cluster.knobs().keys {
        let name = client.cluster.knobs().key(key);
        client.write_until_served(nodes[key % nodes.len()], key, until).await?;
        for node in &nodes {
            client.retry_until_served(*node, &Operation::get(name.clone()), until).await?;
        }
    }
    Ok(())
}

impl Source {
    fn of(plan: &Plan, knobs: &Knobs, own: Keys, client: usize) -> Self {
        match &plan.scripts {
            None => {
                let mut cold = Vec::from_iter((0..knobs.keys).filter(|key| own.is_cold(*key, knobs)));
                cold = cold.into_iter().skip(client).step_by(knobs.clients).collect();
                Source::Random { rng: seeded_rng(knobs.seed, &format!("client {client}")), asked: 0, cold }
            }
            Some(scripts) => {
                let own = scripts.iter().filter(|script| script.client == client);
                Source::Script(own.flat_map(|script| script.asks.iter().copied()).collect())
            }
        }
    }

    /// Returns the next request, or `None` at the end of a script.
    fn next(&mut self, knobs: &Knobs, own: Keys, client: usize, last_was_done: bool) -> Option<Step> {
        match self {
            Source::Script(steps) => steps.pop_front(),
            Source::Random { rng, asked, cold } => {
                let (last_was_done, only_reads) =
                    ((*asked > 0).then_some(last_was_done), only_reads(knobs.mix, client, *asked));
                *asked += 1;
                cold.pop_if(|_| last_was_done == Some(true));
                if let Some(&key) = cold.last() {
                    let step = draw(knobs, own, rng, last_was_done);
                    return Some(Step { think: Duration::ZERO, act: Act::Set(knobs.value_bytes_max), key, ..step });
                }
                // A swap both reads and writes, so it suits neither a read-only nor a write-only client.
                let fits =
                    |act: Act| only_reads.is_none_or(|reads| act.is_read() == reads && !matches!(act, Act::Swap(_)));
                let step = loop {
                    let step = draw(knobs, own, rng, last_was_done);
                    if fits(step.act) && (!own.touches_cold_key(&step, knobs) || rng.chance(COLD_ACCESS_RATE)) {
                        break step;
                    }
                };
                Some(if knobs.mix == Mix::Divided { Step { node: client % knobs.nodes, ..step } } else { step })
            }
        }
    }
}

impl Keys {
    /// Returns whether `key` is cold. If any keys are, the last one is, and the first one never is.
    fn is_cold(self, key: usize, knobs: &Knobs) -> bool {
        key > 0 && (knobs.keys - 1 - key).checked_rem(self.cold_every) == Some(0)
    }

    fn touches_cold_key(self, step: &Step, knobs: &Knobs) -> bool {
        let count = if let Act::Scan(count) | Act::DeleteRange(count) = step.act { count } else { 1 };
        (step.key..knobs.keys).take(count).any(|key| self.is_cold(key, knobs))
    }
}

/// Returns whether a client that has sent `asked` requests only reads (true) or only writes (false). Returns `None` if
/// it does both.
fn only_reads(mix: Mix, client: usize, asked: u64) -> Option<bool> {
    match mix {
        Mix::Both => None,
        Mix::Divided => Some(client % 2 == 1),
        Mix::Writes => Some(false),
        Mix::Reads => Some(asked >= FIRST_WRITES),
    }
}

/// The number of writes with which a client starts before it becomes read-only.
const FIRST_WRITES: u64 = 10;

/// The odds of the rare requests. One read in this many is a scan. About one write in this many has an empty value, and
/// likewise a TTL, duplicates, or a large value if the run has those.
const RARE_ODDS: u64 = 16;

/// The fraction of drawn requests for a cold key that are actually sent.
const COLD_ACCESS_RATE: f64 = 0.02;

/// The maximum length of appended text, in bytes.
const APPENDED_BYTES_MAX: usize = 200;

/// A value of this size counts as long in the counters.
const LONG_VALUE_BYTES: usize = 1000;

/// The maximum number of keys in a range deletion. If its outcome is unknown, each of them may vanish at any later
/// time.
const RANGE_KEYS_MAX: u64 = 6;

/// Draws a request. Half are reads, and a fifth of the writes are deletions.
fn draw(knobs: &Knobs, own: Keys, rng: &mut Rng, last_was_done: Option<bool>) -> Step {
    let (rest, think) = match last_was_done {
        None => (rng.duration(Duration::ZERO, FIRST_PAUSE_MAX / knobs.load_factor), Duration::ZERO),
        Some(true) => (Duration::ZERO, rng.duration(Duration::ZERO, knobs.think_max)),
        Some(false) => (rng.duration(BACK_OFF.0, BACK_OFF.1), rng.duration(Duration::ZERO, knobs.think_max)),
    };
    // Taking the minimum of several random numbers skews the choice towards the first keys.
    let key = (0..knobs.skew).map(|_| rng.below(knobs.keys as u64)).min().expect("skew is not zero") as usize;
    // Append only if values are short, because long, growing values overwhelm the checker.
    let appends = knobs.value_bytes_max <= APPENDED_BYTES_MAX && knobs.large_value_bytes == 0;
    let act = match rng.below(10) {
        0..5 if rng.below(RARE_ODDS) == 0 => Act::Scan(rng.between(1, knobs.keys as u64) as usize),
        0..5 if own.exports && rng.below(RARE_ODDS) == 0 => {
            Act::ExportSlowly(pick(rng, &[0, 0, 0, 20, 20, 200, 200, 3000]))
        }
        0..5 => Act::Get,
        5 if own.deletes_ranges && rng.chance(0.25) => Act::DeleteRange(rng.between(1, RANGE_KEYS_MAX) as usize),
        5 => Act::Delete,
        6 => Act::Swap(rng.between(1, knobs.value_bytes_max as u64) as usize),
        _ => match (rng.below(RARE_ODDS), rng.between(1, knobs.value_bytes_max as u64) as usize) {
            (0, _) => Act::Set(0),
            (1, _) if knobs.large_value_bytes > 0 => Act::Set(knobs.large_value_bytes),
            // A key gets either appends or TTLs. The history records an expiry as the end of one value, which an append
            // would change.
            (2 | 4..8, bytes) if appends && key % 2 == 1 => Act::Append(bytes),
            (2, bytes) => Act::SetFor(bytes, rng.between(1, MILLIS_MAX)),
            (3, bytes) => Act::SetOnce(bytes),
            (8..12, bytes) if own.repeats_writes => Act::SetOnce(bytes),
            (_, bytes) => Act::Set(bytes),
        },
    };
    Step { rest, think, node: rng.below(knobs.nodes as u64) as usize, act, key }
}

impl<G: Cluster> Client<G> {
    async fn work(mut self, own: Keys, mut source: Source, until: Duration) {
        let (mut last_was_done, mut retries) = (true, Retries::default());
        while let Some(mut step) = source.next(self.cluster.knobs(), own, self.number, last_was_done) {
            if let Some(store) = self.cluster.foreign() {
                step.act = foreign::plain(&store, step.act);
            }
            if !step.rest.is_zero() {
                self.cluster.sleep(step.rest).await;
            }
            if !step.think.is_zero() {
                self.cluster.think(step.think).await;
            }
            if self.cluster.now() >= until {
                return self.retry_session_writes(retries.in_sessions, step.node).await;
            }
            if own.repeats_writes {
                self.retry_after_change(&mut retries, step.node).await;
            }
            let number = self.cluster.record().asks(self.number, step, self.cluster.now());
            last_was_done = !has_failed(&self.take_step(own, step, &mut retries).await);
            self.cluster.record().answered(number, self.cluster.now());
        }
    }

    async fn take_step(&mut self, own: Keys, step: Step, retries: &mut Retries) -> Outcome<()> {
        let Step { node, act, key: index, .. } = step;
        let key = self.cluster.knobs().key(index);
        let operation = match act {
            Act::Get => Operation::get(key),
            Act::Delete => Operation::new(Function::Delete, key, None),
            Act::Set(0) => Operation::set(key, String::new()),
            Act::Set(bytes) => Operation::set(key, self.new_value(bytes)),
            Act::SetFor(bytes, millis) => {
                Operation { ttl: Some(Duration::from_millis(millis)), ..Operation::set(key, self.new_value(bytes)) }
            }
            // The final dot separates the appended texts.
            Act::Append(bytes) => Operation::new(Function::Append, key, Some(self.new_value(bytes) + ".")),
            Act::Swap(bytes) => {
                let new = self.new_value(bytes);
                return self.swap(node, key, new).await.map(drop);
            }
            Act::SetOnce(bytes) => {
                let value = self.new_value(bytes);
                let outcome = once::set(self, node, key, value).await;
                retries.write = outcome.clone().ok();
                let in_session = retries.write.clone().filter(|write| matches!(write.id, Some(WriteId::Session(..))));
                retries.in_sessions.extend(in_session);
                retries.in_sessions.truncate(FINAL_RETRIES_MAX);
                return outcome.map(drop);
            }
            Act::Scan(count) => return scan::read_some(self, node, index, count).await,
            Act::Export => return export::export_some(self, node, index, Duration::ZERO).await,
            Act::ExportSlowly(millis) => {
                return export::export_some(self, node, index, Duration::from_millis(millis)).await;
            }
            Act::DeleteRange(count) => {
                let outcome = range::delete_registers(self, node, index, count).await;
                let last = (index + count.max(1)).min(self.cluster.knobs().keys) - 1;
                return if own.overlaps_deletions {
                    range::delete_registers(self, node, last, 2).await
                } else {
                    outcome
                };
            }
        };
        self.operate(node, &operation).await?;
        if matches!(act, Act::Set(LONG_VALUE_BYTES..)) {
            self.cluster.record().count("long values written", 1);
        }
        Ok(())
    }

    /// Writes `key`, retrying until `until`. A write with an unknown outcome may still take effect, so each attempt
    /// uses a new value.
    async fn write_until_served(&mut self, node: usize, key: usize, until: Duration) -> Result<(), String> {
        loop {
            let write = Operation::set(self.cluster.knobs().key(key), self.new_value(0));
            match self.retry_until_served(node, &write, Duration::ZERO).await {
                Err(_) if self.cluster.now() < until => self.cluster.sleep(BACK_OFF.1).await,
                end => return end,
            }
        }
    }

    /// If shards have changed, repeats the last write through `node`, and scans across a shard boundary. The model and
    /// the history detect it if the write is applied again.
    async fn retry_after_change(&mut self, retries: &mut Retries, node: usize) {
        let cluster = self.cluster.clone();
        let (observer, knobs, now) = (&cluster.record().observer, cluster.knobs(), cluster.now());
        let tally = observer.model().tally.clone();
        let changes = tally.splits + tally.merge_steps + tally.snapshots + tally.opened;
        // Skip this after a recovery, which may have lost the write's id.
        if changes == retries.changes || now < retries.at + RETRY_INTERVAL || observer.model().shards.recovered() > 0 {
            return;
        }
        (retries.changes, retries.at) = (changes, now);
        if let Some(write) = &retries.write {
            let _ = self.perform(node, write).await;
            cluster.record().count("writes repeated after a change of shards", 1);
        }
        let shards = observer.model().shards.descriptors();
        let Some(shard) = (changes as usize).checked_rem(shards.len()).map(|place| &shards[place]) else { return };
        let before = (0..knobs.keys).rfind(|key| knobs.key(*key).as_bytes() < &shard.range.start[..]);
        let _ = scan::read_some(self, node, before.unwrap_or(0), 2).await;
    }

    /// Repeats `writes` at the end of the run. The model detects a write that is applied again, no matter when its
    /// session was lost.
    async fn retry_session_writes(&mut self, writes: Vec<Operation>, node: usize) {
        for write in writes {
            // Stop after a recovery, which may have lost the session, and at an unresponsive node, which would prolong
            // the run.
            if self.cluster.record().observer.model().shards.recovered() > 0
                || matches!(self.perform(node, &write).await, Err(Error::Unknown(_)))
            {
                return;
            }
        }
    }

    /// Retries an operation until it succeeds, or fails at `until`.
    async fn retry_until_served(&mut self, node: usize, operation: &Operation, until: Duration) -> Result<(), String> {
        while let Err(error) = self.operate(node, operation).await {
            if let Err(error) = self.back_off(error, until).await {
                let key = self.cluster.record().observer.reporter().key(&operation.key);
                return Err(format!("node{node} does not serve {key}: {error}"));
            }
        }
        Ok(())
    }
}
