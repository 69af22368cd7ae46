//! The JSON types that describe shards, stores and the members of Prophet.

use base64::{Engine as _, prelude::BASE64_STANDARD};
use serde::{Deserialize, Serialize};

/// The shards that a node knows.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct Shards<S = Shard> {
    /// The id of the store on the node that responds.
    pub store_id: u64,
    /// The shards that the responding node knows of; null if there are none.
    pub shards: Option<Vec<S>>,
}

impl<S> Shards<S> {
    /// Returns the shards as a slice, which is empty if the field is null.
    pub fn all(&self) -> &[S] {
        self.shards.as_deref().unwrap_or_default()
    }
}

impl Shards {
    /// Returns the shard with this ID.
    pub fn find(&self, id: u64) -> Option<&Shard> {
        self.all().iter().find(|shard| shard.shard_id == id)
    }
}

/// A range of keys with its raft group.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct Shard {
    /// The id of the shard.
    pub shard_id: u64,
    /// The replicas of the shard.
    pub replicas: Vec<Replica>,
    /// The key range of the shard.
    pub range: Range,
    /// The version of the shard's membership and range.
    pub epoch: Epoch,
    /// The raft term of the shard's last known leader.
    pub term: u64,
    /// The reason why the shard cannot serve requests, by the same criteria as `/status`. No replica is shown as the
    /// leader then. The field is absent for a shard that serves, and with `local=true`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unserved: Option<Unserved>,
}

/// The reason why a shard cannot serve.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum Unserved {
    /// At least half of the shard's voters are unreachable or quarantined.
    NoMajority,
    /// A majority of the shard's voters is running, but has not elected a leader.
    NoLeader,
}

/// A copy of a shard on one store.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct Replica {
    /// The id of the replica.
    pub replica_id: u64,
    /// The id of the store that holds the replica.
    pub store_id: u64,
    /// Whether the replica is the shard's leader.
    pub role: ReplicaRole,
    /// Whether the replica is a learner, which is still catching up and has no vote.
    pub learner: bool,
    /// Whether the replica is corrupt and out of service.
    pub quarantined: bool,
}

/// The role of a replica in its raft group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub enum ReplicaRole {
    /// The replica leads its shard.
    #[serde(rename = "L")]
    Leader,
    /// A replica that is not the leader.
    #[default]
    #[serde(rename = "F")]
    Follower,
}

/// A range of keys.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct Range {
    /// The first key. Bytes that are not UTF-8 are shown as replacement characters, so this text may not sort like the
    /// real key.
    pub start: String,
    /// The exclusive end of the range, shown like `start`; empty if the range has no upper bound.
    pub end: String,
    /// The exact first key in base64. Present only if `start` contains the Unicode replacement character, which stands
    /// for bytes that are not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub start_base64: Option<String>,
    /// The exact bytes of `end` in base64. Present only if `end` contains a replacement character.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub end_base64: Option<String>,
}

impl Range {
    /// Creates the range `[start, end)`.
    pub fn new(start: &[u8], end: &[u8]) -> Range {
        let [(start, start_base64), (end, end_base64)] = [start, end].map(|key| {
            let text = String::from_utf8_lossy(key).into_owned();
            let base64 = text.contains(char::REPLACEMENT_CHARACTER).then(|| BASE64_STANDARD.encode(key));
            (text, base64)
        });
        Range { start, end, start_base64, end_base64 }
    }

    /// Returns the exact bytes of `start`. Always compare these, since the text may be lossy.
    pub fn start_key(&self) -> Vec<u8> {
        decode_range_boundary(&self.start, self.start_base64.as_deref())
    }

    /// Returns the exact bytes of `end`.
    pub fn end_key(&self) -> Vec<u8> {
        decode_range_boundary(&self.end, self.end_base64.as_deref())
    }

    /// Returns whether the range starts exactly at `key`.
    pub fn begins_at(&self, key: &str) -> bool {
        self.start == key && (self.start_base64.is_none() || self.start_key() == key.as_bytes())
    }
}

/// Returns the exact bytes of a range boundary: the decoded `base64` if present, and otherwise `text`.
fn decode_range_boundary(text: &str, base64: Option<&str>) -> Vec<u8> {
    base64.and_then(|base64| BASE64_STANDARD.decode(base64).ok()).unwrap_or_else(|| text.into())
}

/// The version of a shard's membership and range.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct Epoch {
    /// Increases with each change of the shard's replicas.
    pub conf_ver: u64,
    /// Increases with each change of the shard's range.
    pub version: u64,
}

/// The stores of a cluster.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Stores {
    /// False if Prophet did not respond. The response then shows the last state that the node received.
    pub fresh: bool,
    /// All stores, including lost and removed ones.
    pub stores: Vec<Store>,
}

/// A store: the data directory of one node, as Prophet knows it.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct Store {
    /// The id of the store.
    pub store_id: u64,
    /// The name of the store's node.
    #[serde(default)]
    pub name: String,
    /// The `host:port` at which the store receives raft messages.
    pub raft_address: String,
    /// The `host:port` to which other nodes forward requests.
    pub client_address: String,
    /// The store's placement labels, each a pair of name and value.
    pub labels: Vec<(String, String)>,
    /// The size of the store's disk in bytes, or the configured capacity.
    pub capacity: u64,
    /// The bytes that clients may still write.
    pub available: u64,
    /// The number of replicas on the store.
    pub shard_count: u64,
    /// The number of the store's replicas that are leaders of their shards.
    pub leader_count: u64,
    /// The state that Prophet has assigned to the store.
    pub state: StoreState,
    /// Milliseconds since the store's last heartbeat; null if Prophet's leader has received none since its election.
    pub last_heartbeat_ms_ago: Option<u64>,
    /// Whether the store has missed several heartbeats.
    #[serde(default)]
    pub silent: bool,
}

/// The state that Prophet assigns to a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum StoreState {
    /// The store is in use.
    Up,
    /// The store has sent no heartbeat for too long, so its replicas are rebuilt elsewhere.
    Down,
    /// An administrator has asked for all replicas to be moved off the store.
    Draining,
    /// An administrator has declared the store permanently lost, and it may not rejoin.
    Lost,
    /// The store was drained and removed, and may not rejoin.
    Removed,
}

/// Prophet's raft group.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct Prophet {
    /// False if Prophet did not respond. The response then shows the last state that the node received.
    pub fresh: bool,
    /// The id of the cluster.
    pub cluster_id: u64,
    /// The `id` of the leading member; zero if it is not known.
    pub leader: u64,
    /// The members of Prophet.
    pub members: Vec<Member>,
}

/// A member of Prophet's raft group.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct Member {
    /// The id of the member.
    pub id: u64,
    /// The name of the member's node.
    pub name: String,
    /// The `host:port` at which the member receives raft messages.
    pub peer_address: String,
    /// The URL at which stores discover Prophet's members.
    pub client_url: String,
    /// The `host:port` to which stores send their heartbeats.
    pub rpc_address: String,
    /// Whether the member is a voter. A new member has no vote until it has caught up.
    pub voter: bool,
}
