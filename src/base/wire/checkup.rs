//! A node's answer to the question for its state.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::ShardHeartbeat;
use crate::types::{NodeToken, Shard, ShardId, StoreId};

/// The state of a node at this moment. Heartbeats are too old to decide whether another node may stop.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checkup {
    /// Its configured name.
    pub name: String,
    /// Its data folder.
    pub node: NodeToken,
    /// Whether it is a member of Prophet, or is to be one.
    pub runs_prophet: bool,
    /// Its store, if that runs.
    pub store: Option<StoreCheckup>,
    /// The addresses that it cannot reach, each with the cause.
    pub unreachable: Vec<(String, String)>,
    /// The time until its certificate expires; zero if it has expired, `None` without TLS.
    pub certificate_left: Option<Duration>,
}

impl Checkup {
    /// The entry of `unreachable` of a node in protected mode. It has no field of its own, since older builds must read
    /// a checkup. They look up only the addresses of nodes.
    pub fn protected_mode() -> (String, String) {
        ("public addresses".into(), "protected mode".into())
    }

    /// The text of the node's note, if it has that one.
    pub fn note(&self, note: Note) -> Option<&str> {
        self.unreachable.iter().find(|(topic, _)| topic == note.topic()).map(|(_, text)| text.as_str())
    }
}

/// A remark of a node on itself. It travels as [`Checkup::protected_mode`] does, under a topic that is no address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Note {
    /// Its data folder will not last, with the reason.
    VolatileData,
    /// It takes no writes yet, with the reason.
    NoWritesYet,
    /// It has got SIGTERM, and serves only for `shutdown-delay`.
    ShuttingDown,
    /// It was asked for its strict readiness, and does not have it, with the reason.
    NotRejoined,
    /// It was not even plainly ready when it was last asked for its strict readiness.
    NotReady,
    /// Hosts among its `peers` belong to other clusters, with their names.
    OtherClusters,
    /// Its configuration is probably a mistake, with the remedy.
    Doubt,
    /// It has neither a host nor peers, so no other machine can join it.
    Alone,
    /// The `host:port` of its HTTP API, to which the consoles of other nodes link.
    Console,
    /// It ignores other stores because of their data folders, with their names and the reasons.
    Ignores,
    /// It waits for a restore from snapshots, with the reason.
    RestoreWaits,
}

impl Note {
    fn topic(self) -> &'static str {
        match self {
            Note::VolatileData => "a lasting folder",
            Note::NoWritesYet => "a replicated cluster",
            Note::ShuttingDown => "a shutdown",
            Note::NotRejoined => "its place in the cluster",
            Note::NotReady => "its readiness",
            Note::OtherClusters => "peers of its own cluster",
            Note::Doubt => "a sound configuration",
            Note::Alone => "other machines",
            Note::Console => "its console",
            Note::Ignores => "folders of its own history",
            Note::RestoreWaits => "a decided restore",
        }
    }

    /// The entry of [`Checkup::unreachable`].
    pub fn entry(self, text: &str) -> (String, String) {
        (self.topic().into(), text.into())
    }
}

/// The state of a store at this moment.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreCheckup {
    /// The store.
    pub id: StoreId,
    /// The shards that it leads.
    pub led: Vec<ShardHeartbeat>,
    /// The shards whose replica here has data and hears no leader, ascending.
    pub leaderless: Vec<Shard>,
    /// The shards whose replica here is quarantined, ascending.
    pub quarantined: Vec<ShardId>,
    /// The stores that share a shard with it, each with whether it hears them.
    pub neighbours: Vec<(StoreId, bool)>,
    /// Bytes that clients may still write.
    pub available: Option<u64>,
}
