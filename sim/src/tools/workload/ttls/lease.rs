//! Keys with a TTL that no client writes again. Only their leaders remove them, so each leader must know them,
//! also one that got the shard by an election, a snapshot or a split. The check of linearizability finds a key that
//! went too early.

use std::time::Duration;

use matrixkv::types::Rng;

use crate::{
    client::{Ask, asker::Asker},
    history::Function,
    knobs::{Clients, KeyShape, Knobs},
};

/// How the keys begin.
const PREFIX: &str = Clients::Leases.prefix();

/// The longest of the TTLs that end during a run.
const SHORT_MAX: Duration = Duration::from_secs(5);

/// A TTL that no run sees the end of, whatever its clocks do.
const LONG: Duration = Duration::from_secs(86_400);

/// Keys that the client writes. Where a few of them fill a shard, one more shard costs more than many requests.
fn leases(knobs: &Knobs) -> u64 {
    if knobs.shard_capacity <= 256 { 12 } else { 40 }
}

/// The longest pause of the client, so that its keys last for most of a run.
pub fn pause_max(knobs: &Knobs) -> Duration {
    Duration::from_secs(60) / leases(knobs) as u32
}

/// The client.
pub fn askers(knobs: &Knobs) -> Vec<Box<dyn Asker>> {
    // A few long keys fill the entry that removes them.
    let padding = if knobs.key_shape == KeyShape::Longest { 4000 } else { 0 };
    vec![Box::new(Lessee { written: 0, count: leases(knobs) * u64::from(knobs.load_factor), padding })]
}

struct Lessee {
    written: u64,
    count: u64,
    padding: usize,
}

impl Lessee {
    fn key(&self, number: u64) -> String {
        format!("{PREFIX}{number:03}{}", "l".repeat(self.padding))
    }
}

impl Asker for Lessee {
    fn next(&mut self, rng: &mut Rng) -> Option<Ask> {
        // A read wakes a quiet shard, so there are few.
        if self.written == self.count || self.written > 0 && rng.chance(0.2) {
            return Some(Ask::new(Function::Get, self.key(rng.below(self.written)), None));
        }
        let short = Duration::from_millis(rng.between(1, SHORT_MAX.as_millis() as u64));
        let (kind, ttl) = if rng.chance(0.2) { ("long", LONG) } else { ("short", short) };
        let write = Ask::new(Function::Set, self.key(self.written), Some(format!("{kind}-{}", self.written)));
        self.written += 1;
        Some(Ask { ttl: Some(ttl), ..write })
    }
}
