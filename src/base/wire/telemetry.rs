//! The samples and events that nodes copy from each other, so that the console can explain the past of a dead node.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::types::{Incarnation, NodeToken, StoreId};

/// One run of a node's process.
pub type RunId = (NodeToken, Incarnation);

/// For each run, the number of the last record that a reader has.
pub type TelemetryCursor = BTreeMap<RunId, u64>;

/// The records behind a [`TelemetryCursor`], or the first of them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TelemetryPage {
    /// The sender's store.
    pub store: StoreId,
    /// The sender's monotonic clock, in milliseconds. All times of the page are by that clock, and are negative before
    /// its start. The receiver converts them to its own, so the wall clocks of nodes need not agree.
    pub now: i64,
    /// The runs that have such records, each with its records in ascending order of their numbers.
    pub runs: Vec<(RunInfo, Vec<Record>)>,
}

/// The description of a run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunInfo {
    /// The run.
    pub id: RunId,
    /// The node's store; none before it has registered.
    pub store: StoreId,
    /// The node's name.
    pub name: String,
    /// The version of its program.
    pub version: String,
    /// The time of its start.
    pub started: i64,
}

/// A sample or an event of a run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// Counts the records of the run, from 1.
    pub number: u64,
    /// The time of the event, or of the end of the sample.
    pub at: i64,
    /// The sample or the event.
    pub content: Recorded,
}

/// The content of a [`Record`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Recorded {
    /// A sample.
    Sample(LoadSample),
    /// An event of the timeline, with a sentence for administrators.
    Event(EventKind, String),
}

/// The load of a node since its previous sample.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoadSample {
    /// The time since the previous sample.
    pub window_ms: u32,
    /// The requests in each bucket of the latency histogram, without the empty buckets at its end.
    pub requests: Vec<u32>,
    /// The requests that were refused, or whose outcome is unknown.
    pub errors: u32,
    /// The CPU time of the process.
    pub cpu_ms: u32,
    /// Bytes of the process in RAM.
    pub memory: u64,
    /// Bytes that clients may still write; `None` before the disk was measured.
    pub available: Option<u64>,
}

/// The kind of an event. Each kind has its own limits, so that a flood of one displaces no other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum EventKind {
    /// A node has started, has stopped answering, or answers again.
    Node,
    /// A node has become the leader of Prophet or of shards.
    Election,
    /// A replica was quarantined, or an operator repairs a shard.
    Repair,
    /// Another operator moves a replica or a leader.
    Move,
    /// Another decision of Prophet, such as that a node is slow or down.
    Decision,
    /// A command of an administrator.
    Command,
    /// An outage of shards has begun or ended.
    Outage,
    /// A shard has split.
    Split,
    /// A shard has taken in its neighbour.
    Merge,
}

impl EventKind {
    /// Its name in the API.
    pub fn name(self) -> &'static str {
        match self {
            EventKind::Node => "node",
            EventKind::Election => "election",
            EventKind::Repair => "repair",
            EventKind::Move => "move",
            EventKind::Decision => "decision",
            EventKind::Command => "command",
            EventKind::Outage => "outage",
            EventKind::Split => "split",
            EventKind::Merge => "merge",
        }
    }
}
