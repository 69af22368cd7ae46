//! The load samples and events that nodes replicate from each other, so that the console can show a node's history even
//! after the node has died.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::types::{Incarnation, NodeToken, StoreId};

/// Identifies one run of a node's process, from its start to its exit.
pub type ProcessRunId = (NodeToken, Incarnation);

/// The sequence number of the last telemetry record that a reader has, for each run of a node's process
/// ([`ProcessRunId`]).
pub type TelemetryCursor = BTreeMap<ProcessRunId, u64>;

/// A page of the records that follow a [`TelemetryCursor`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TelemetryPage {
    /// The sender's store.
    pub store: StoreId,
    /// The sender's monotonic clock, in milliseconds. All times in the page use this clock, and are negative if they
    /// precede its start. The receiver converts them to its own clock, so the nodes' wall clocks need not agree.
    pub sender_clock_ms: i64,
    /// The runs of node processes that have new records, each with its records in ascending order of sequence number.
    pub records_by_node_run: Vec<(NodeRunInfo, Vec<TelemetryRecord>)>,
}

/// A description of one run of a node's process.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRunInfo {
    /// Identifies this run of the node's process, from its start to its exit.
    pub id: ProcessRunId,
    /// The node's store, or zero if it has not registered yet.
    pub store: StoreId,
    /// The node's name.
    pub node_name: String,
    /// The version of the node's binary.
    pub version: String,
    /// When the node's process started, in milliseconds on the clock of [`TelemetryPage::sender_clock_ms`].
    pub started_at_ms: i64,
}

/// A telemetry record: one load sample or event from a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TelemetryRecord {
    /// The record's sequence number since the node's process started, beginning at 1.
    pub sequence_number: u64,
    /// The time of the event or the end of the sample, in milliseconds on the clock of
    /// [`TelemetryPage::sender_clock_ms`].
    pub timestamp_ms: i64,
    /// The sample or the event.
    pub content: RecordContent,
}

/// The content of a [`TelemetryRecord`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RecordContent {
    /// A periodic sample of the node's load.
    LoadSample(LoadSample),
    /// An event for the console's timeline, with a message for administrators.
    Event(EventKind, String),
}

/// The load of a node since its previous sample.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoadSample {
    /// The time since the previous sample, in milliseconds.
    pub window_ms: u32,
    /// The number of requests in each bucket of the latency histogram. Trailing empty buckets are omitted.
    pub requests_by_latency_bucket: Vec<u32>,
    /// The number of requests that were rejected or had an unknown outcome.
    pub failed_requests: u32,
    /// The CPU time that the process used during the sample, in milliseconds.
    pub cpu_ms: u32,
    /// The resident memory of the process, in bytes.
    pub resident_memory_bytes: u64,
    /// The disk space available for client writes in bytes, or `None` if the disk has not been measured yet.
    pub available_disk_bytes: Option<u64>,
}

/// The kind of a timeline event. Each kind has its own limits, so that a flood of one kind cannot evict the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum EventKind {
    /// A node has started, stopped responding, or resumed responding.
    Node,
    /// A node has become the leader of Prophet or of shards.
    Election,
    /// A replica was quarantined, or an operator is repairing a shard.
    Repair,
    /// An operator is moving a replica or a leader, for a reason other than repair.
    ReplicaOrLeaderMove,
    /// Any other decision by Prophet, such as marking a node as slow or down.
    ProphetDecision,
    /// An administrator has issued a command.
    AdminCommand,
    /// An outage of shards has begun or ended.
    Outage,
    /// A shard has split.
    Split,
    /// A shard has absorbed its neighbour.
    Merge,
}

impl EventKind {
    /// Returns the name of the kind, as shown in the API.
    pub fn name(self) -> &'static str {
        match self {
            EventKind::Node => "node",
            EventKind::Election => "election",
            EventKind::Repair => "repair",
            EventKind::ReplicaOrLeaderMove => "move",
            EventKind::ProphetDecision => "decision",
            EventKind::AdminCommand => "command",
            EventKind::Outage => "outage",
            EventKind::Split => "split",
            EventKind::Merge => "merge",
        }
    }
}
