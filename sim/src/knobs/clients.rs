//! The groups of clients that a plan names in `workloads`, and the mix of reads and writes. These clients record their
//! operations in the history, so each has a number. They also run against real processes.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The approximate latency of a request. On average, a client then pauses for half of its longest pause.
pub const USUAL_LATENCY: Duration = Duration::from_millis(40);

/// A key of the transaction workload at which the shards are split from the start.
pub(super) const TRANSACTION_BOUNDARY: &str = "txn/2";

/// A group of clients that runs in addition to the register clients.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, strum::Display, strum::VariantArray,
)]
#[strum(serialize_all = "kebab-case")]
#[serde(rename_all = "kebab-case")]
pub enum Clients {
    /// Elements are added, each once.
    Set,
    /// Numbers that ascend, written by one client and read by others.
    Monotonic,
    /// A few keys that are deleted and made again all the time.
    Churn,
    /// A number that is added to, over the Redis protocol.
    Counter,
    /// Keys with a TTL that are written once.
    Leases,
    /// Every command on keys, over each protocol, in pipelines and transactions too.
    Commands,
    /// Appends to lists and transfers between accounts, in transactions over shards.
    Transactions,
    /// Keys that fill several shards and are deleted as a range, again and again.
    Tide,
}

/// The mix of requests that the register clients send.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Mix {
    /// Each reads and writes through any node.
    Both,
    /// Each only reads or only writes, and through one node.
    Divided,
    /// All only write, so no read wakes a shard or corrects a route.
    Writes,
    /// After a few writes all only read, so no write commits the entries of earlier leaders.
    Reads,
}

impl Clients {
    /// All groups.
    pub const ALL: &[Clients] = <Self as strum::VariantArray>::VARIANTS;

    const fn row(self) -> (&'static str, usize, &'static str) {
        match self {
            Clients::Set => ("set", 2, "set/"),
            Clients::Monotonic => ("monotonic", 3, "monotonic/"),
            Clients::Churn => ("churn", 3, "churn/"),
            Clients::Counter => ("counter", 3, "counter/"),
            Clients::Leases => ("leases", 1, "lease/"),
            Clients::Commands => ("commands", 2, "commands/"),
            Clients::Transactions => ("transactions", 4, "txn/"),
            Clients::Tide => ("tide", 2, "tide/"),
        }
    }

    /// Returns the group's name.
    pub const fn name(self) -> &'static str {
        self.row().0
    }

    /// Returns the number of clients in the group.
    pub const fn count(self) -> usize {
        self.row().1
    }

    /// Returns the prefix of the group's keys.
    pub const fn prefix(self) -> &'static str {
        self.row().2
    }
}
