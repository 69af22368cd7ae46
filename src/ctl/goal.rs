//! Goals for `ctl`'s administrative commands. A goal is the cluster state that a command is meant to bring about, and
//! `ctl` checks it to tell whether the command has taken effect.

use std::{fmt, time::Duration};

use matrixkv_client::api::{
    cluster::{self, Prophet, Replica, ReplicaRole, Shard, Shards, StoreState, Stores},
    operators::Explained,
    status::Status,
};
use matrixkv_env::Platform;
use serde::de::DeserializeOwned;

use super::{
    show::{json, variant_name},
    waiting::{FetchError, fetch_json},
};

/// A store's ID and the name of its node.
#[derive(Clone)]
pub(super) struct StoreRef {
    pub id: u64,
    pub name: String,
}

impl fmt::Display for StoreRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.name.as_str() {
            "" => write!(f, "store {}", self.id),
            name => write!(f, "{name} (store {})", self.id),
        }
    }
}

/// The cluster state that an administrative command is meant to bring about.
pub(super) enum DesiredClusterState {
    /// The replica on `store` is the leader of `shard`.
    IsLeader { shard: u64, store: StoreRef },
    /// `shard` has a voter on `store`.
    HasVoter { shard: u64, store: StoreRef },
    /// `shard` has no replica on `store`.
    HasNoReplica { shard: u64, store: StoreRef },
    /// `store` holds no replicas.
    StoreEmpty { store: StoreRef },
    /// A shard starts at `key`, and has been reported to Prophet.
    SplitAt { key: String },
    /// A shard contains `key`, but does not start at it.
    NoShardBoundaryAt { key: String },
    /// `store` is in the given state.
    StoreInState { store: StoreRef, state: StoreState },
    /// Every shard has a leader and a quorum.
    AllShardsAvailable,
    /// `member` is not a member of Prophet.
    ProphetMemberRemoved { member: u64, name: String },
}

impl fmt::Display for DesiredClusterState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            DesiredClusterState::IsLeader { shard, store } => write!(f, "{store} leads shard {shard}"),
            DesiredClusterState::HasVoter { shard, store } => write!(f, "{store} has a replica of shard {shard}"),
            DesiredClusterState::HasNoReplica { shard, store } => write!(f, "{store} has no replica of shard {shard}"),
            DesiredClusterState::StoreEmpty { store } => write!(f, "{store} is empty, and gets nothing new"),
            DesiredClusterState::SplitAt { key } => write!(f, "a shard begins at {key:?}"),
            DesiredClusterState::NoShardBoundaryAt { key } => write!(f, "the shards are merged at {key:?}"),
            DesiredClusterState::StoreInState { store, state } => write!(f, "{store} is {}", variant_name(state)),
            DesiredClusterState::AllShardsAvailable => write!(f, "every shard can be read and written"),
            DesiredClusterState::ProphetMemberRemoved { name, .. } => write!(f, "{name} is removed from Prophet"),
        }
    }
}

impl DesiredClusterState {
    /// Returns the id of the shard that the goal names, if any.
    pub fn shard(&self) -> Option<u64> {
        match *self {
            DesiredClusterState::IsLeader { shard, .. }
            | DesiredClusterState::HasVoter { shard, .. }
            | DesiredClusterState::HasNoReplica { shard, .. } => Some(shard),
            DesiredClusterState::SplitAt { .. }
            | DesiredClusterState::NoShardBoundaryAt { .. }
            | DesiredClusterState::StoreEmpty { .. }
            | DesiredClusterState::StoreInState { .. } => None,
            DesiredClusterState::AllShardsAvailable | DesiredClusterState::ProphetMemberRemoved { .. } => None,
        }
    }
}

/// Returns whether the shards fail to cover the whole key space.
fn has_key_space_gap(known: &Shards) -> bool {
    // If the shards cover the whole key space, each shard's end key is another shard's start key, so the sorted start
    // keys equal the sorted end keys. This also holds for the first start key and the last end key, which are both
    // empty.
    let ranges = known.all().iter().map(|shard| (shard.range.start_key(), shard.range.end_key()));
    let (mut starts, mut ends): (Vec<_>, Vec<_>) = ranges.unzip();
    starts.sort();
    ends.sort();
    starts.is_empty() || starts != ends
}

/// A client that inspects a cluster, and sends it the administrative commands in `operate.rs`.
pub(super) struct AdminClient<'a> {
    pub env: &'a Platform,
    pub nodes: &'a [String],
    /// How long to wait for a command to take effect.
    pub timeout: Duration,
}

impl AdminClient<'_> {
    /// Sends `GET path`, and decodes the JSON response.
    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, FetchError> {
        fetch_json(self.env, self.nodes, path).await
    }

    /// Returns `None` if the goal is reached, and otherwise a description of the current state.
    pub async fn why_goal_not_reached(&self, goal: &DesiredClusterState) -> Result<Option<String>, FetchError> {
        match goal {
            DesiredClusterState::SplitAt { key } => {
                let known: Shards = self.get("/shards").await?;
                let Some(shard) = known.all().iter().find(|shard| shard.range.begins_at(key)) else {
                    return Ok(Some(format!("no shard begins at {key:?}")));
                };
                // `/explain` succeeds only after the shard's leader has reported the shard to Prophet.
                let explanation = self.get::<Explained>(&format!("/explain?shard={}", shard.shard_id)).await;
                Ok(explanation.err().map(|error| format!("Prophet does not know the new shard yet: {error}")))
            }
            DesiredClusterState::NoShardBoundaryAt { key } => {
                let known: Shards = self.get("/shards").await?;
                let is_merged =
                    !has_key_space_gap(&known) && !known.all().iter().any(|shard| shard.range.begins_at(key));
                Ok((!is_merged).then(|| format!("a shard still begins at {key:?}")))
            }
            DesiredClusterState::IsLeader { shard, store } => {
                let replica = self.replica(*shard, store).await?;
                let leads = replica.is_some_and(|replica| replica.role == ReplicaRole::Leader);
                Ok((!leads).then(|| format!("{store} does not lead shard {shard}")))
            }
            DesiredClusterState::HasVoter { shard, store } => {
                let replica = self.replica(*shard, store).await?;
                let votes = replica.is_some_and(|replica| !replica.learner);
                Ok((!votes).then(|| format!("shard {shard} has no voter on {store}")))
            }
            DesiredClusterState::HasNoReplica { shard, store } => {
                let replica = self.replica(*shard, store).await?;
                Ok(replica.map(|_| format!("shard {shard} still has a replica on {store}")))
            }
            DesiredClusterState::StoreEmpty { store } => self.check_drained(store).await,
            DesiredClusterState::ProphetMemberRemoved { member, name } => {
                let Prophet { members, .. } = self.get("/prophet").await?;
                Ok(members
                    .iter()
                    .any(|known| known.id == *member)
                    .then(|| format!("{name} is still a member of Prophet")))
            }
            DesiredClusterState::AllShardsAvailable => {
                if has_key_space_gap(&self.get("/shards").await?) {
                    return Ok(Some("some keys are in no shard yet".into()));
                }
                let Status { shards_unavailable: unavailable, shards_leaderless: leaderless, .. } =
                    self.get("/status").await?;
                let is_served = (unavailable, leaderless) == (0, 0);
                Ok((!is_served).then(|| format!("{unavailable} shards lack a majority, {leaderless} others a leader")))
            }
            DesiredClusterState::StoreInState { store, state } => {
                let actual = self.store_info(store).await?.map(|info| info.state);
                Ok((actual != Some(*state))
                    .then(|| format!("{store} is {}, not {}", json(actual), variant_name(state))))
            }
        }
    }

    /// Returns `None` if `store` holds no replicas, and otherwise a description of what is left.
    async fn check_drained(&self, store: &StoreRef) -> Result<Option<String>, FetchError> {
        let held = self.shards_on(store).await?.len();
        if held > 0 {
            return Ok(Some(format!("{store} holds {held} replicas")));
        }
        // No shard lists a replica on the store any more. Also check the store's own heartbeats, which still count
        // removed replicas until the store has destroyed them.
        let is_reporting = |info: &cluster::Store| {
            info.last_heartbeat_ms_ago.is_some() && info.state != StoreState::Down && !info.silent
        };
        let own = self.store_info(store).await?.filter(is_reporting).map_or(0, |info| info.shard_count);
        Ok((own > 0).then(|| format!("{store} still has {own} replicas by its last heartbeat")))
    }

    /// Returns whether `shard` is absent while other shards cover all keys. If the shard ever existed, it has been
    /// merged.
    pub async fn is_merged_away(&self, shard: u64) -> bool {
        self.get::<Shards>("/shards").await.is_ok_and(|known| known.find(shard).is_none() && !has_key_space_gap(&known))
    }

    /// Returns the first shard that has no leader.
    pub async fn first_leaderless_shard(&self) -> Result<Option<u64>, FetchError> {
        let known: Shards = self.get("/shards").await?;
        let is_led = |shard: &Shard| shard.replicas.iter().any(|replica| replica.role == ReplicaRole::Leader);
        Ok(known.all().iter().find(|shard| !is_led(shard)).map(|shard| shard.shard_id))
    }

    /// Returns the IDs of the shards that have a replica on `store`.
    pub async fn shards_on(&self, store: &StoreRef) -> Result<Vec<u64>, FetchError> {
        let known: Shards = self.get("/shards").await?;
        let is_held = |shard: &&Shard| shard.replicas.iter().any(|replica| replica.store_id == store.id);
        Ok(known.all().iter().filter(is_held).map(|shard| shard.shard_id).collect())
    }

    /// Returns the entry for `store` in `/stores`.
    async fn store_info(&self, store: &StoreRef) -> Result<Option<cluster::Store>, FetchError> {
        let Stores { stores, .. } = self.get("/stores").await?;
        Ok(stores.into_iter().find(|info| info.store_id == store.id))
    }

    async fn replica(&self, shard: u64, store: &StoreRef) -> Result<Option<Replica>, FetchError> {
        let known: Shards = self.get("/shards").await?;
        let found = known.find(shard).ok_or_else(|| FetchError::transient(format!("there is no shard {shard}")))?;
        Ok(found.replicas.iter().find(|replica| replica.store_id == store.id).cloned())
    }
}

#[cfg(test)]
mod tests {
    use matrixkv_client::api::cluster::Range;

    use super::*;

    #[test]
    fn gap_detection_compares_shard_boundaries_as_bytes() {
        // Converted to text, with replacement characters for invalid UTF-8, these boundaries would be out of order: the
        // third would sort before the second, and equal the fourth.
        let keys: [&[u8]; 6] = [b"", b"\x80P", b"\x81\x10", b"\x82\x10", "\u{1f511}".as_bytes(), b""];
        let exact = Vec::from_iter(keys.windows(2).map(|pair| Range::new(pair[0], pair[1])));
        let leave_out_keys = |ranges: Vec<Range>| {
            let shards = ranges.into_iter().map(|range| Shard { range, ..Shard::default() });
            has_key_space_gap(&Shards { store_id: 1, shards: Some(shards.collect()) })
        };
        assert!(!leave_out_keys(exact.clone()));
        for missing in 0..exact.len() {
            assert!(leave_out_keys([&exact[..missing], &exact[missing + 1..]].concat()), "{missing}");
        }
        assert!(leave_out_keys(Vec::new()));
    }
}
