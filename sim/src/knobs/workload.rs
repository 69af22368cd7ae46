//! The load that a seed chooses: the workloads beside the registers and their sizes, contention, and the mix of reads
//! and writes.

use std::{fmt, time::Duration};

use serde::{Deserialize, Serialize};

use super::{Knobs, LONG_DOWN_TIME, RARE_HEARTBEAT, pick, seeded_rng, sparse_pause};

/// About how long an answer takes; a client pauses for half of its longest pause.
pub const USUAL_ANSWER: Duration = Duration::from_millis(40);

/// Keys of the workload `monotonic`: after so many writes of unknown outcome the writer has done enough.
pub const MONOTONIC_KEYS_MAX: usize = 12;

/// Keys of the workload `churn`.
pub const CHURN_KEYS: usize = 2;

/// Keys that a client of the workload `commands` uses at a time.
pub const COMMAND_KEYS: usize = 2;

/// Keys of the workload `tide`.
pub const TIDE_KEYS: usize = 6;

/// Keys of the workload `transactions`.
pub const TRANSACTION_KEYS: usize = 9;

/// The key among them at which a shard begins from the start.
pub(super) const TRANSACTION_BORDER: &str = "txn/2";

/// The commits for which one of its transactions may have to wait.
const COMMITS_IN_LINE: u32 = 50;

/// Bytes of large values that all clients together write in a simulated second, about. More take most of a run's time.
const LARGE_BYTES_MAX: f64 = 600_000.0;

/// Elements that a client of the workload `set` adds.
const ELEMENTS: u64 = 40;

/// Where a few of them fill a shard: one more shard costs more than many requests.
const ELEMENTS_OF_TINY_SHARDS: u64 = 6;

/// Up to how many bytes a shard is tiny.
const TINY: u64 = 256;

/// A workload beside the registers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, strum::VariantArray)]
#[serde(rename_all = "kebab-case")]
pub enum Workload {
    /// Elements are added, each once.
    Set,
    /// Numbers that ascend, written by one client and read by others.
    Monotonic,
    /// A few keys that are deleted and made again all the time.
    Churn,
    /// A number that is added to, over the Redis protocol.
    Counter,
    /// Keys with a lifetime that are written once.
    Leases,
    /// Every command on keys, over each protocol, in pipelines and transactions too.
    Commands,
    /// Appends to lists and transfers between accounts, in transactions over shards.
    Transactions,
    /// Keys that fill several shards and are deleted as a range, again and again.
    Tide,
}

/// The requests of the registers' clients.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Mix {
    /// Each reads and writes through any node.
    #[default]
    Both,
    /// Each only reads or only writes, and through one node.
    Divided,
    /// All only write, so no read wakes a shard or corrects a route.
    Writes,
    /// After a few writes all only read, so no write commits the entries of earlier leaders.
    Reads,
}

impl Knobs {
    /// These knobs with the load that ordinary seeds have and scenarios choose for themselves.
    pub(super) fn with_drawn_load(mut self) -> Self {
        let mut rng = seeded_rng(self.seed, "further load");
        self.exports = rng.chance(0.7);
        self.mix = pick(&mut rng, &[[Mix::Both; 4], [Mix::Both, Mix::Divided, Mix::Writes, Mix::Reads]].concat());
        if self.has_redis() {
            self.workloads.insert(Workload::Commands);
            self.workloads.extend(rng.chance(0.6).then_some(Workload::Leases));
        }
        if rng.chance(0.2) {
            self.keys = rng.between(1, 2) as usize;
            self.shards = self.shards.min(self.keys);
            self.clients = rng.between(8, 16) as usize;
            self.think_max = sparse_pause(self.clients);
            self.bursts = true;
            self.mix = pick(&mut rng, &[Mix::Both, Mix::Both, Mix::Divided]);
            self.large_value_bytes = 0;
        }
        // Minutes are cheap where shards are few and quiet.
        let is_cheap = self.shard_capacity > 1024 && self.quiet_after_ticks > 0;
        self.ages = is_cheap && self.has_redis() && !self.is_overloaded_on_purpose() && rng.chance(0.25);
        // Heartbeats that are rarer than elections and restarts, as they are by default.
        if rng.chance(0.12) {
            self.store_heartbeat = RARE_HEARTBEAT;
            (self.peer_down_time, self.store_down_time) = (LONG_DOWN_TIME, LONG_DOWN_TIME);
        }
        // About one request in fifty writes a large value.
        let large_values = self.clients as f64 / (self.think_max / 2 + USUAL_ANSWER).as_secs_f64() / 50.0;
        self.large_value_bytes = self.large_value_bytes.min((LARGE_BYTES_MAX / large_values) as usize);
        // A restore is cheap where values are short, and few keys get a shard of their own.
        let is_cheap = self.large_value_bytes == 0 && self.shard_capacity >= TINY;
        self.backs_up = is_cheap && seeded_rng(self.seed, "backs up").chance(0.4);
        self.workloads.extend(seeded_rng(self.seed, "transactions").chance(0.8).then_some(Workload::Transactions));
        self.migrates = seeded_rng(self.seed, "migrates").chance(0.1);
        self.draw_ranges();
        self
    }

    /// These knobs with a deadline that a calm cluster can keep.
    pub(super) fn with_enough_time(mut self) -> Self {
        // A transaction may wait for those of all other clients, and each takes its shards one after the other. With
        // tiny thresholds any request takes many turns.
        if self.has_transactions() || !self.thresholds.is_empty() {
            let commit = self.latency_max() * 2 + self.sync_max();
            self.request_deadline = self.request_deadline.max(commit * COMMITS_IN_LINE);
        }
        self
    }

    /// Merges, splits by load, range deletions and watches.
    fn draw_ranges(&mut self) {
        let mut rng = seeded_rng(self.seed, "merges");
        // Where each key has a shard of its own, each delete makes a merge and each write a split. That takes time.
        let chance = if (TINY..1 << 20).contains(&self.shard_capacity) { 0.9 } else { 0.45 };
        if !self.old_builds && rng.chance(chance) {
            self.merge_after = Duration::from_secs(pick(&mut rng, &[1, 1, 2, 3]));
            self.split_load = if self.splits() { pick(&mut rng, &[0, 0, 0, 4, 10]) } else { 4 };
            self.workloads.insert(Workload::Tide);
        }
        let mut rng = seeded_rng(self.seed, "range deletions");
        self.deletes_ranges = rng.chance(0.6);
        self.workloads.extend(rng.chance(0.2).then_some(Workload::Tide));
        let mut rng = seeded_rng(self.seed, "watches");
        self.watches = pick(&mut rng, &[0, 1, 2, 2, 3]);
        self.history_bytes =
            pick(&mut rng, &[None, None, None, Some(1 << 10), Some(8 << 10)]).filter(|_| !self.old_builds);
    }
}

impl Workload {
    /// All of them.
    pub const ALL: &[Workload] = <Self as strum::VariantArray>::VARIANTS;

    /// Its name.
    pub fn name(self) -> &'static str {
        match self {
            Workload::Set => "set",
            Workload::Monotonic => "monotonic",
            Workload::Churn => "churn",
            Workload::Counter => "counter",
            Workload::Leases => "leases",
            Workload::Commands => "commands",
            Workload::Transactions => "transactions",
            Workload::Tide => "tide",
        }
    }

    /// How many clients it has.
    pub const fn clients(self) -> usize {
        match self {
            Workload::Set => 2,
            Workload::Monotonic => 3,
            Workload::Churn => 3,
            Workload::Counter => 3,
            Workload::Leases => 1,
            Workload::Commands => 2,
            Workload::Transactions => 4,
            Workload::Tide => 2,
        }
    }

    /// How many keys it has at most.
    pub fn keys_max(self, knobs: &Knobs) -> usize {
        match self {
            Workload::Set => self.clients() * elements_of_set(knobs) as usize,
            Workload::Monotonic => MONOTONIC_KEYS_MAX,
            Workload::Churn => CHURN_KEYS,
            Workload::Counter => 1,
            Workload::Leases => leases(knobs) as usize,
            // A key that was given up may stay.
            Workload::Commands => 2 * self.clients() * COMMAND_KEYS,
            // One key is renamed to another.
            Workload::Transactions => TRANSACTION_KEYS + 2,
            Workload::Tide => TIDE_KEYS,
        }
    }
}

/// Elements that each client of the workload `set` adds.
pub fn elements_of_set(knobs: &Knobs) -> u64 {
    if knobs.shard_capacity <= TINY { ELEMENTS_OF_TINY_SHARDS } else { ELEMENTS }
}

/// Keys that the workload `leases` writes.
pub fn leases(knobs: &Knobs) -> u64 {
    if knobs.shard_capacity <= TINY { 12 } else { ELEMENTS }
}

impl fmt::Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}
