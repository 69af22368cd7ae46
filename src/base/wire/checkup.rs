//! A node's answer to the question for its state.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::ShardHeartbeat;
use crate::{
    tagged::Tagged,
    types::{NodeToken, Shard, ShardId, StoreId},
};

/// The state of a node at this moment. Heartbeats are too old to decide whether another node may stop.
#[derive(Clone, Debug, PartialEq, Eq)]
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
    /// Its remarks on itself, each with its text.
    pub notes: Vec<(Note, String)>,
    /// The unreachable addresses whose node has a new data directory, and has not registered its store yet.
    pub new_folders: Vec<String>,
}

crate::tagged_fields!(Checkup {
    untagged: [name, node, runs_prophet, store, unreachable, certificate_left, notes],
    1 => new_folders,
});

impl Default for Checkup {
    fn default() -> Checkup {
        Checkup::blank()
    }
}

impl Checkup {
    /// The text of the node's note, if it has that one.
    pub fn note(&self, note: Note) -> Option<&str> {
        self.notes.iter().find(|(own, _)| *own == note).map(|(_, text)| text.as_str())
    }
}

/// A remark of a node on itself. Released builds know only these, so a new one is a tagged field of [`Checkup`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Note {
    /// Release 0.1.7 sends this if it refuses public addresses. It has no effect.
    ProtectedMode,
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
    /// The entry of [`Checkup::notes`].
    pub fn entry(self, text: &str) -> (Note, String) {
        (self, text.into())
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
