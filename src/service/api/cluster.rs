//! The shards, the stores and the members of Prophet.

use base64::{Engine as _, prelude::BASE64_STANDARD};
use serde::{Deserialize, Serialize};

/// The shards that a node knows.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct Shards<S = Shard> {
    /// The store of the node that answers.
    pub store_id: u64,
    /// The shards; null if there are none.
    pub shards: Option<Vec<S>>,
}

impl<S> Shards<S> {
    /// The shards, also if there are none.
    pub fn all(&self) -> &[S] {
        self.shards.as_deref().unwrap_or_default()
    }
}

impl Shards {
    /// The shard with this number.
    pub fn find(&self, id: u64) -> Option<&Shard> {
        self.all().iter().find(|shard| shard.shard_id == id)
    }
}

/// A range of keys with its raft group.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct Shard {
    /// The number of the shard.
    pub shard_id: u64,
    /// Its replicas.
    pub replicas: Vec<Replica>,
    /// Its keys.
    pub range: Range,
    /// Counts its changes.
    pub epoch: Epoch,
    /// The raft term of its last known leader.
    pub term: u64,
    /// The reason why it cannot serve, as `/status` counts it; no replica is shown as its leader then. It is absent for a
    /// shard that serves, and with `local=true`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unserved: Option<Unserved>,
}

/// The reason why a shard cannot serve.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum Unserved {
    /// Half of its voters or more are silent or quarantined.
    NoMajority,
    /// Most of its voters run, and have not elected a leader.
    NoLeader,
}

/// A copy of a shard on one store.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct Replica {
    /// The number of the replica.
    pub replica_id: u64,
    /// The store that holds it.
    pub store_id: u64,
    /// Whether it leads the shard.
    pub role: ReplicaRole,
    /// Whether it is still catching up, and has no vote.
    pub learner: bool,
    /// Whether it is damaged and out of service.
    pub quarantined: bool,
}

/// The role of a replica in its raft group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub enum ReplicaRole {
    /// The leader.
    #[serde(rename = "L")]
    Leader,
    /// Any other replica.
    #[default]
    #[serde(rename = "F")]
    Follower,
}

/// A range of keys.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct Range {
    /// The first key. Bytes that are not UTF-8 are shown as replacement characters, which sort differently.
    pub start: String,
    /// The first key beyond the range, shown in the same way; empty at the end of all keys.
    pub end: String,
    /// The exact `start` in base64, if that has a replacement character.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub start_base64: Option<String>,
    /// The exact `end` in base64, if that has a replacement character.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub end_base64: Option<String>,
}

impl Range {
    /// The keys from `start` on and before `end`.
    pub fn new(start: &[u8], end: &[u8]) -> Range {
        let [(start, start_base64), (end, end_base64)] = [start, end].map(|key| {
            let text = String::from_utf8_lossy(key).into_owned();
            let base64 = text.contains(char::REPLACEMENT_CHARACTER).then(|| BASE64_STANDARD.encode(key));
            (text, base64)
        });
        Range { start, end, start_base64, end_base64 }
    }

    /// The bytes of `start`. Compare these, and never the text.
    pub fn start_key(&self) -> Vec<u8> {
        boundary(&self.start, self.start_base64.as_deref())
    }

    /// The bytes of `end`.
    pub fn end_key(&self) -> Vec<u8> {
        boundary(&self.end, self.end_base64.as_deref())
    }

    /// Whether `key` is the first key.
    pub fn begins_at(&self, key: &str) -> bool {
        self.start == key && (self.start_base64.is_none() || self.start_key() == key.as_bytes())
    }
}

/// The bytes of a boundary. Its `text` is exact unless there is a `base64`.
fn boundary(text: &str, base64: Option<&str>) -> Vec<u8> {
    base64.and_then(|base64| BASE64_STANDARD.decode(base64).ok()).unwrap_or_else(|| text.into())
}

/// Counts the changes of a shard.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct Epoch {
    /// Grows with each change of the replicas.
    pub conf_ver: u64,
    /// Grows with each change of the range.
    pub version: u64,
}

/// The stores of a cluster.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Stores {
    /// False if Prophet does not answer. Then this is what the node heard last.
    pub fresh: bool,
    /// The stores, also lost and removed ones.
    pub stores: Vec<Store>,
}

/// The data folder of a node, as Prophet knows it.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct Store {
    /// The number of the store.
    pub store_id: u64,
    /// The name of its node.
    #[serde(default)]
    pub name: String,
    /// The `host:port` of its raft traffic.
    pub raft_address: String,
    /// The `host:port` to which other nodes pass requests.
    pub client_address: String,
    /// Its labels for placement, each a name and a value.
    pub labels: Vec<(String, String)>,
    /// The bytes of its disk, or the configured capacity.
    pub capacity: u64,
    /// The bytes that clients may still write.
    pub available: u64,
    /// The replicas that it holds.
    pub shard_count: u64,
    /// The replicas that lead.
    pub leader_count: u64,
    /// Prophet's decision about it.
    pub state: StoreState,
    /// Milliseconds since its last heartbeat; null if Prophet's leader has had none since it leads.
    pub last_heartbeat_ms_ago: Option<u64>,
    /// Whether it has missed several heartbeats.
    #[serde(default)]
    pub silent: bool,
}

/// Prophet's decision about a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum StoreState {
    /// The store is in use.
    Up,
    /// It has been silent for too long, and its replicas are rebuilt elsewhere.
    Down,
    /// An administrator empties it.
    Draining,
    /// An administrator has given it up, and it may not return.
    Lost,
    /// It was emptied and removed, and may not return.
    Removed,
}

/// Prophet's raft group.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct Prophet {
    /// False if Prophet does not answer. Then this is what the node heard last.
    pub fresh: bool,
    /// The number of the cluster.
    pub cluster_id: u64,
    /// The `id` of the leading member; zero if it is not known.
    pub leader: u64,
    /// The members.
    pub members: Vec<Member>,
}

/// A member of Prophet's raft group.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct Member {
    /// The number of the member.
    pub id: u64,
    /// The name of its node.
    pub name: String,
    /// The `host:port` of its raft traffic.
    pub peer_address: String,
    /// The URL at which stores find the members.
    pub client_url: String,
    /// The `host:port` to which stores send their heartbeats.
    pub rpc_address: String,
    /// Whether it has a vote. A new member has none until it has caught up.
    pub voter: bool,
}
