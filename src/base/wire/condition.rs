//! How well a node works, and Prophet's verdict on it.

use std::{fmt, time::Duration};

use serde::{Deserialize, Serialize};

use crate::types::StoreId;

/// The reason why a node is slow. A starved node also measures a slow disk and network, so that comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SlowCause {
    /// Its timers and turns are late.
    Cpu,
    /// Its syncs take long.
    Disk,
    /// Round trips to its peers take long.
    Network,
}

impl SlowCause {
    /// All of them, in the order of [`Condition::delays`].
    pub const ALL: [SlowCause; 3] = [SlowCause::Cpu, SlowCause::Disk, SlowCause::Network];

    /// No shorter delay makes a node slow, however quick its peers are.
    pub fn floor(self) -> Duration {
        Duration::from_millis(match self {
            SlowCause::Cpu | SlowCause::Network => 20,
            SlowCause::Disk => 40,
        })
    }

    /// Its label in metrics.
    pub fn label(self) -> &'static str {
        match self {
            SlowCause::Cpu => "cpu",
            SlowCause::Disk => "disk",
            SlowCause::Network => "network",
        }
    }
}

/// A node's typical delays in the last seconds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Condition {
    /// Its store.
    pub store: StoreId,
    /// For each of [`SlowCause::ALL`]; zero where it has measured nothing.
    pub delays: [Duration; 3],
    /// Whether it runs with a damaged page, which a read may meet.
    pub has_damaged_file: bool,
}

impl Condition {
    /// A node is slow if a delay is so many times the usual one.
    pub const SLOW_FACTOR: u32 = 4;

    /// Whether Prophet needs it, to judge this node or another one. It takes a node without a report for a quick one.
    pub fn is_remarkable(&self) -> bool {
        let counts = |(cause, delay): (SlowCause, Duration)| delay > cause.floor() / Self::SLOW_FACTOR;
        self.has_damaged_file || SlowCause::ALL.into_iter().zip(self.delays).any(counts)
    }
}

/// A store from which Prophet keeps leaders away.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlowStore {
    /// The store.
    pub store: StoreId,
    /// The cause.
    pub cause: SlowCause,
    /// Its delay, and the median of its peers, when it was last too long.
    pub delays: (Duration, Duration),
    /// The time since the verdict.
    pub since: Duration,
    /// The time for which it still has to be quick.
    pub probation: Duration,
}

impl fmt::Display for SlowStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (own, usual) = (self.delays.0.as_millis(), self.delays.1.max(self.cause.floor() / Condition::SLOW_FACTOR));
        let what = match self.cause {
            SlowCause::Cpu => "CPU: its work waits",
            SlowCause::Disk => "disk: a sync takes",
            SlowCause::Network => "network: a round trip takes",
        };
        write!(f, "slow {what} {own} ms, and at most {} ms on most other nodes", usual.as_millis())
    }
}
