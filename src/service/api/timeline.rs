//! The recent events of a cluster.

use serde::{Deserialize, Serialize};

/// The recent events of all nodes.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct Timeline {
    /// The latest 200 events of each kind, the oldest first. Only an administrator gets commands.
    pub events: Vec<TimelineEvent>,
    /// The nodes whose latest events may be missing, since they do not answer.
    pub missing_nodes: Vec<String>,
    /// Empty.
    pub error: String,
}

/// An event of the timeline.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct TimelineEvent {
    /// Its time, in milliseconds since 1970 by the clock of the node that answers.
    pub at_ms: u64,
    /// One of `outage`, `node`, `election`, `split`, `merge`, `repair`, `move`, `decision` and `command`. Later releases
    /// may add kinds.
    pub kind: String,
    /// The event in words, which may change with any release.
    pub what: String,
    /// The nodes that have recorded it.
    pub nodes: Vec<String>,
}
