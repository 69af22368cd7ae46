//! The recent events of a cluster.

use serde::{Deserialize, Serialize};

/// The recent events of all nodes.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct Timeline {
    /// The latest 200 events of each kind, oldest first. Only an administrator sees events of the kind `command`.
    pub events: Vec<TimelineEvent>,
    /// The nodes that did not respond, so that their latest events may be missing.
    pub missing_nodes: Vec<String>,
    /// The error message, which is empty on success.
    pub error: String,
}

/// An event of the timeline.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct TimelineEvent {
    /// The Unix time of the event in milliseconds, by the clock of the node that responds.
    pub at_ms: u64,
    /// One of `outage`, `node`, `election`, `split`, `merge`, `repair`, `move`, `decision` and `command`. Later
    /// releases may add kinds.
    pub kind: String,
    /// A description of the event. The wording may change with any release.
    pub what: String,
    /// The nodes that recorded the event.
    pub nodes: Vec<String>,
}
