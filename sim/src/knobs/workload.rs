//! The workloads that a seed chooses beside the registers, and their sizes.

use std::{fmt, time::Duration};

use serde::{Deserialize, Serialize};

use super::Knobs;

/// About how long an answer takes; a client pauses for half of its longest pause.
pub const USUAL_ANSWER: Duration = Duration::from_millis(40);

/// Keys of the workload `monotonic`: after so many writes of unknown outcome the writer has done enough.
pub const MONOTONIC_KEYS_MAX: usize = 12;

/// Keys of the workload `churn`.
pub const CHURN_KEYS: usize = 2;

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
        }
    }

    /// How many clients it has.
    pub const fn clients(self) -> usize {
        match self {
            Workload::Set => 2,
            Workload::Monotonic => 3,
            Workload::Churn => 3,
            Workload::Counter => 3,
        }
    }

    /// How many keys it has at most.
    pub fn keys_max(self, knobs: &Knobs) -> usize {
        match self {
            Workload::Set => self.clients() * elements_of_set(knobs) as usize,
            Workload::Monotonic => MONOTONIC_KEYS_MAX,
            Workload::Churn => CHURN_KEYS,
            Workload::Counter => 1,
        }
    }
}

/// Elements that each client of the workload `set` adds.
pub fn elements_of_set(knobs: &Knobs) -> u64 {
    if knobs.shard_capacity <= TINY { ELEMENTS_OF_TINY_SHARDS } else { ELEMENTS }
}

impl fmt::Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}
