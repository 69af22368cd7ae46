//! Small groups of clients that run alongside the register clients, each on its own keys. They record into the same
//! history. [`Clients`] describes what each group does.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use matrixkv::types::Rng;

use crate::{
    client::{BACK_OFF, Client, Error, FIRST_PAUSE_MAX, Job, jobs, register::Operation},
    cluster::Cluster,
    history::Function,
    knobs::{Clients, KeyShape, Knobs, USUAL_LATENCY},
    plan::Plan,
};

pub const GROUPS: [Clients; 5] = [Clients::Set, Clients::Monotonic, Clients::Churn, Clients::Counter, Clients::Leases];

/// The number of keys of `monotonic`. A write with an unknown outcome may overwrite a higher number at any later time,
/// so the writer then moves on to the next key.
const MONOTONIC_KEYS: u64 = 12;

/// The longest TTL that expires during a run, and a TTL that never does, whatever the clocks do.
const SHORT_TTL_MILLIS_MAX: u64 = 5000;
const LONG_TTL: Duration = Duration::from_secs(86_400);

struct Member<G: Cluster> {
    client: Client<G>,
    group: Clients,
    index: usize,
    rng: Rng,
    written: u64,
    /// The number of the group's writes whose outcome is unknown.
    unknown: Arc<AtomicU64>,
}

/// Returns the clients of all groups enabled in the run.
pub fn clients<G: Cluster>(cluster: &G, plan: &Plan) -> Vec<Job> {
    let of_group = |group| {
        let unknown = Arc::<AtomicU64>::default();
        jobs(cluster, plan, group, |client, index, rng| {
            Box::pin(Member { client, group, index, rng, written: 0, unknown: unknown.clone() }.work(plan.end_at))
        })
    };
    GROUPS.into_iter().flat_map(of_group).collect()
}

/// Returns how many keys a client of `set` or `leases` writes. It is lower if a few keys fill a shard, because one more
/// shard costs more to simulate than many requests.
fn key_count(knobs: &Knobs, in_tiny_shards: u64) -> u64 {
    if knobs.shard_capacity <= 256 { in_tiny_shards } else { 40 }
}

fn pause_max(group: Clients, knobs: &Knobs) -> Duration {
    match group {
        // These write a fixed number of keys, which should last for most of a run.
        Clients::Set => Duration::from_millis(2500),
        Clients::Leases => Duration::from_secs(60) / key_count(knobs, 12) as u32,
        // Together, the other groups send about a tenth as many requests as the register clients.
        _ => {
            let endless = [Clients::Monotonic, Clients::Churn, Clients::Counter];
            let count: usize = endless.iter().map(|group| knobs.numbers_of(*group).len()).sum();
            (knobs.think_max + USUAL_LATENCY) * (10 * count) as u32 / knobs.clients as u32
        }
    }
}

impl<G: Cluster> Member<G> {
    async fn work(mut self, until: Duration) {
        let cluster = self.client.cluster.clone();
        let (pause_max, load_factor) = (pause_max(self.group, cluster.knobs()), cluster.knobs().load_factor);
        cluster.sleep(self.rng.duration(Duration::ZERO, FIRST_PAUSE_MAX / load_factor)).await;
        loop {
            cluster.think(self.rng.duration(Duration::ZERO, pause_max / load_factor)).await;
            let Some(operation) = self.draw(cluster.knobs()).filter(|_| cluster.now() < until) else { return };
            let outcome = self.client.operate(self.client.draw_node(&mut self.rng), &operation).await;
            self.client.count_for(self.group, &outcome);
            if let Err(error) = outcome {
                self.unknown.fetch_add(matches!(error, Error::Unknown(_)).into(), Ordering::Relaxed);
                cluster.sleep(self.rng.duration(BACK_OFF.0, BACK_OFF.1)).await;
            }
        }
    }

    /// Draws the next operation, or returns `None` when the client has finished.
    fn draw(&mut self, knobs: &Knobs) -> Option<Operation> {
        let (prefix, rng) = (self.group.prefix(), &mut self.rng);
        let operation = match self.group {
            Clients::Set if self.written == key_count(knobs, 6) => return None,
            Clients::Set => {
                // The stride spreads the elements over the range, and is coprime to the modulus.
                let key = format!("{prefix}{}/{:03}", self.index, (self.written + 1) * 37 % 101);
                Operation::set(key, self.client.new_value(rng.between(0, 100) as usize))
            }
            Clients::Monotonic => {
                let (current, key) = (self.unknown.load(Ordering::Relaxed), |index: u64| format!("{prefix}{index:02}"));
                let last = current.min(MONOTONIC_KEYS - 1);
                match self.index {
                    0 if current == MONOTONIC_KEYS => return None,
                    0 => Operation::set(key(current), (self.written + 1).to_string()),
                    // Sometimes read an earlier key: a delayed write may appear on a key that the writer has left.
                    _ => Operation::get(key(if rng.chance(0.25) { rng.between(0, last) } else { last })),
                }
            }
            Clients::Churn => match (format!("{prefix}{}", rng.below(2)), rng.below(10)) {
                (key, 0..4) => Operation::get(key),
                (key, 4..7) => Operation::new(Function::Delete, key, None),
                (key, _) => Operation::set(key, self.client.new_value(0)),
            },
            // An add returns the sum, so the next one reveals an add that was lost or applied twice.
            Clients::Counter => match rng.between(0, 3) {
                0 => Operation::get(format!("{prefix}0")),
                number => Operation::new(Function::Add, format!("{prefix}0"), Some(number.to_string())),
            },
            _ => self.draw_lease(knobs),
        };
        self.written += u64::from(operation.value.is_some());
        Some(operation)
    }

    /// Draws an operation of `leases`. No client rewrites these keys, so only expiry by the shard's leader removes
    /// them. Each leader must know of them, even if it got the shard through an election, a snapshot or a split.
    fn draw_lease(&mut self, knobs: &Knobs) -> Operation {
        // With long keys, just a few fill the log entry that removes them.
        let padding = "l".repeat(if knobs.key_shape == KeyShape::Longest { 4000 } else { 0 });
        let key = |number: u64| format!("{}{number:03}{padding}", Clients::Leases.prefix());
        // Read rarely, because a read wakes a quiesced shard.
        let has_all = self.written == key_count(knobs, 12) * u64::from(knobs.load_factor);
        if has_all || self.written > 0 && self.rng.chance(0.2) {
            return Operation::get(key(self.rng.below(self.written)));
        }
        let short = Duration::from_millis(self.rng.between(1, SHORT_TTL_MILLIS_MAX));
        let ttl = Some(if self.rng.chance(0.2) { LONG_TTL } else { short });
        Operation { ttl, ..Operation::set(key(self.written), self.client.new_value(0)) }
    }
}
