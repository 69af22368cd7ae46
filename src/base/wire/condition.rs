//! The latencies that a node measures, and Prophet's record of the nodes that it considers slow.

use std::{fmt, time::Duration};

use serde::{Deserialize, Serialize};

use crate::types::StoreId;

/// The reason why a node is slow. If several causes apply, `Cpu` takes precedence, because a CPU-starved node also
/// measures a slow disk and network.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SlownessCause {
    /// The node's timers and ready cycles run late.
    Cpu,
    /// The node's disk syncs are slow.
    Disk,
    /// Round trips to the node's peers are slow.
    Network,
}

impl SlownessCause {
    /// All causes, in the order of [`NodeSlownessReport::delay_by_cause`].
    pub const ALL: [SlownessCause; 3] = [SlownessCause::Cpu, SlownessCause::Disk, SlownessCause::Network];

    /// Returns the minimum delay at which a node can be considered slow for this cause, however fast its peers are.
    pub fn slow_delay_threshold(self) -> Duration {
        Duration::from_millis(match self {
            SlownessCause::Cpu | SlownessCause::Network => 20,
            SlownessCause::Disk => 40,
        })
    }

    /// Returns the metrics label for this cause.
    pub fn label(self) -> &'static str {
        match self {
            SlownessCause::Cpu => "cpu",
            SlownessCause::Disk => "disk",
            SlownessCause::Network => "network",
        }
    }
}

/// A node's typical CPU, disk and network delays over the last few seconds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeSlownessReport {
    /// The store on the reporting node.
    pub store: StoreId,
    /// The node's typical CPU, disk and network delay, in the order of [`SlownessCause::ALL`]. Zero where it has no
    /// measurement.
    pub delay_by_cause: [Duration; 3],
    /// Whether the node is running with a corrupt file, whose bad page a read could hit.
    pub has_corrupt_file: bool,
}

impl NodeSlownessReport {
    /// A node is slow if one of its delays is this many times the usual delay of its peers.
    pub const SLOW_LATENCY_FACTOR: u32 = 4;

    /// Returns whether the node should send these measurements to Prophet: it has a corrupt file, or a delay is high
    /// enough to matter when nodes are compared. Prophet assumes that a node without a report is fast.
    pub fn should_report(&self) -> bool {
        let counts = |(cause, delay): (SlownessCause, Duration)| {
            delay > cause.slow_delay_threshold() / Self::SLOW_LATENCY_FACTOR
        };
        self.has_corrupt_file || SlownessCause::ALL.into_iter().zip(self.delay_by_cause).any(counts)
    }
}

/// A store that Prophet considers slow, and therefore keeps leaders away from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlowStore {
    /// The slow store.
    pub store: StoreId,
    /// The resource that is slow.
    pub cause: SlownessCause,
    /// The store's latency and the median latency of its peers, from the last measurement in which the store was too
    /// slow.
    pub latency_and_peer_median: (Duration, Duration),
    /// The time since Prophet marked the store as slow.
    pub slow_for: Duration,
    /// How much longer the store must stay fast before Prophet stops treating it as slow.
    pub remaining_probation: Duration,
}

impl fmt::Display for SlowStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let own = self.latency_and_peer_median.0.as_millis();
        let usual = self
            .latency_and_peer_median
            .1
            .max(self.cause.slow_delay_threshold() / NodeSlownessReport::SLOW_LATENCY_FACTOR);
        let what = match self.cause {
            SlownessCause::Cpu => "CPU: its work waits",
            SlownessCause::Disk => "disk: a sync takes",
            SlownessCause::Network => "network: a round trip takes",
        };
        write!(f, "slow {what} {own} ms, and at most {} ms on most other nodes", usual.as_millis())
    }
}
