//! The intended effects of administrative commands, and checks for whether the cluster has reached them.

use std::{fmt, time::Duration};

use serde::de::DeserializeOwned;

use super::{
    show::{json, word},
    waiting::{Unseen, look},
};
use crate::{
    api::{
        cluster::{self, Prophet, Replica, ReplicaRole, Shard, Shards, StoreState, Stores},
        operators::Explained,
        status::Status,
    },
    env::Env,
};

/// A store's ID and the name of its node.
#[derive(Clone)]
pub(super) struct Store {
    pub id: u64,
    pub name: String,
}

impl fmt::Display for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.name.as_str() {
            "" => write!(f, "store {}", self.id),
            name => write!(f, "{name} (store {})", self.id),
        }
    }
}

/// The cluster state that an administrative command is meant to bring about.
pub(super) enum Goal {
    /// The replica on `store` is the leader of `shard`.
    Leads { shard: u64, store: Store },
    /// `shard` has a voter on `store`.
    Has { shard: u64, store: Store },
    /// `shard` has no replica on `store`.
    HasNot { shard: u64, store: Store },
    /// `store` holds no replicas.
    Empty { store: Store },
    /// A shard starts at `key`, and has been reported to Prophet.
    Begins { key: String },
    /// A shard contains `key`, but does not start at it.
    Merged { key: String },
    /// `store` is in the given state.
    State { store: Store, state: StoreState },
    /// Every shard has a leader and a quorum.
    Served,
    /// `member` is not a member of Prophet.
    NoMember { member: u64, name: String },
}

impl fmt::Display for Goal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Goal::Leads { shard, store } => write!(f, "{store} leads shard {shard}"),
            Goal::Has { shard, store } => write!(f, "{store} has a replica of shard {shard}"),
            Goal::HasNot { shard, store } => write!(f, "{store} has no replica of shard {shard}"),
            Goal::Empty { store } => write!(f, "{store} is empty, and gets nothing new"),
            Goal::Begins { key } => write!(f, "a shard begins at {key:?}"),
            Goal::Merged { key } => write!(f, "the shards are merged at {key:?}"),
            Goal::State { store, state } => write!(f, "{store} is {}", word(state)),
            Goal::Served => write!(f, "every shard can be read and written"),
            Goal::NoMember { name, .. } => write!(f, "{name} is removed from Prophet"),
        }
    }
}

impl Goal {
    /// Returns the shard that the goal refers to by ID, if any.
    pub fn shard(&self) -> Option<u64> {
        match *self {
            Goal::Leads { shard, .. } | Goal::Has { shard, .. } | Goal::HasNot { shard, .. } => Some(shard),
            Goal::Begins { .. } | Goal::Merged { .. } | Goal::Empty { .. } | Goal::State { .. } => None,
            Goal::Served | Goal::NoMember { .. } => None,
        }
    }
}

/// Returns whether the shards fail to cover the whole key space.
fn has_gap(known: &Shards) -> bool {
    // Without a gap, each shard's end is another shard's start. The empty key is both the first start and the last end.
    let ranges = known.all().iter().map(|shard| (shard.range.start_key(), shard.range.end_key()));
    let (mut starts, mut ends): (Vec<_>, Vec<_>) = ranges.unzip();
    starts.sort();
    ends.sort();
    starts.is_empty() || starts != ends
}

/// A client that inspects a cluster, and sends it the administrative commands in `operate.rs`.
pub(super) struct Asker<'a, E: Env> {
    pub env: &'a E,
    pub nodes: &'a [String],
    /// How long to wait for a command to take effect.
    pub patience: Duration,
}

impl<E: Env> Asker<'_, E> {
    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, String> {
        self.look(path).await.map_err(|unseen| unseen.why)
    }

    async fn look<T: DeserializeOwned>(&self, path: &str) -> Result<T, Unseen> {
        look(self.env, self.nodes, path).await
    }

    /// Returns `None` if the goal is reached, and otherwise a description of the current state.
    pub async fn reached(&self, goal: &Goal) -> Result<Option<String>, Unseen> {
        match goal {
            Goal::Begins { key } => {
                let known: Shards = self.look("/shards").await?;
                let Some(shard) = known.all().iter().find(|shard| shard.range.begins_at(key)) else {
                    return Ok(Some(format!("no shard begins at {key:?}")));
                };
                // `/explain` succeeds only after the shard's leader has reported the shard to Prophet.
                let explanation = self.get::<Explained>(&format!("/explain?shard={}", shard.shard_id)).await;
                Ok(explanation.err().map(|why| format!("Prophet does not know the new shard yet: {why}")))
            }
            Goal::Merged { key } => {
                let known: Shards = self.look("/shards").await?;
                let is_merged = !has_gap(&known) && !known.all().iter().any(|shard| shard.range.begins_at(key));
                Ok((!is_merged).then(|| format!("a shard still begins at {key:?}")))
            }
            Goal::Leads { shard, store } => {
                let replica = self.replica(*shard, store).await?;
                let leads = replica.is_some_and(|replica| replica.role == ReplicaRole::Leader);
                Ok((!leads).then(|| format!("{store} does not lead shard {shard}")))
            }
            Goal::Has { shard, store } => {
                let replica = self.replica(*shard, store).await?;
                let votes = replica.is_some_and(|replica| !replica.learner);
                Ok((!votes).then(|| format!("shard {shard} has no voter on {store}")))
            }
            Goal::HasNot { shard, store } => {
                let replica = self.replica(*shard, store).await?;
                Ok(replica.map(|_| format!("shard {shard} still has a replica on {store}")))
            }
            Goal::Empty { store } => self.emptied(store).await,
            Goal::NoMember { member, name } => {
                let Prophet { members, .. } = self.look("/prophet").await?;
                Ok(members
                    .iter()
                    .any(|known| known.id == *member)
                    .then(|| format!("{name} is still a member of Prophet")))
            }
            Goal::Served => {
                if has_gap(&self.look("/shards").await?) {
                    return Ok(Some("some keys are in no shard yet".into()));
                }
                let Status { shards_unavailable: unavailable, shards_leaderless: leaderless, .. } =
                    self.look("/status").await?;
                let is_served = (unavailable, leaderless) == (0, 0);
                Ok((!is_served).then(|| format!("{unavailable} shards lack a majority, {leaderless} others a leader")))
            }
            Goal::State { store, state } => {
                let is = self.info(store).await?.map(|info| info.state);
                Ok((is != Some(*state)).then(|| format!("{store} is {}, not {}", json(is), word(state))))
            }
        }
    }

    /// Returns `None` if `store` holds no replicas, and otherwise a description of what is left.
    async fn emptied(&self, store: &Store) -> Result<Option<String>, Unseen> {
        let held = self.shards_on(store).await?.len();
        if held > 0 {
            return Ok(Some(format!("{store} holds {held} replicas")));
        }
        // No shard lists a replica on the store. Its heartbeats may still report replicas that it has yet to destroy.
        let is_heard = |info: &cluster::Store| {
            info.last_heartbeat_ms_ago.is_some() && info.state != StoreState::Down && !info.silent
        };
        let own = self.info(store).await?.filter(is_heard).map_or(0, |info| info.shard_count);
        Ok((own > 0).then(|| format!("{store} still has {own} replicas by its last heartbeat")))
    }

    /// Returns whether `shard` is absent while other shards cover all keys. If the shard ever existed, it has been
    /// merged.
    pub async fn is_gone(&self, shard: u64) -> bool {
        self.get::<Shards>("/shards").await.is_ok_and(|known| known.find(shard).is_none() && !has_gap(&known))
    }

    /// Returns the first shard that has no leader.
    pub async fn leaderless(&self) -> Result<Option<u64>, Unseen> {
        let known: Shards = self.look("/shards").await?;
        let is_led = |shard: &Shard| shard.replicas.iter().any(|replica| replica.role == ReplicaRole::Leader);
        Ok(known.all().iter().find(|shard| !is_led(shard)).map(|shard| shard.shard_id))
    }

    /// Returns the IDs of the shards that have a replica on `store`.
    pub async fn shards_on(&self, store: &Store) -> Result<Vec<u64>, Unseen> {
        let known: Shards = self.look("/shards").await?;
        let is_held = |shard: &&Shard| shard.replicas.iter().any(|replica| replica.store_id == store.id);
        Ok(known.all().iter().filter(is_held).map(|shard| shard.shard_id).collect())
    }

    /// Returns the entry for `store` in `/stores`.
    async fn info(&self, store: &Store) -> Result<Option<cluster::Store>, Unseen> {
        let Stores { stores, .. } = self.look("/stores").await?;
        Ok(stores.into_iter().find(|info| info.store_id == store.id))
    }

    async fn replica(&self, shard: u64, store: &Store) -> Result<Option<Replica>, Unseen> {
        let known: Shards = self.look("/shards").await?;
        let found = known.find(shard).ok_or_else(|| Unseen::for_now(format!("there is no shard {shard}")))?;
        Ok(found.replicas.iter().find(|replica| replica.store_id == store.id).cloned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::cluster::Range;

    #[test]
    fn gaps_are_found_by_the_bytes_of_boundaries() {
        // As text, the third boundary sorts before the second, and equals the fourth.
        let keys: [&[u8]; 6] = [b"", b"\x80P", b"\x81\x10", b"\x82\x10", "\u{1f511}".as_bytes(), b""];
        let exact = Vec::from_iter(keys.windows(2).map(|pair| Range::new(pair[0], pair[1])));
        let leave_out_keys = |ranges: Vec<Range>| {
            let shards = ranges.into_iter().map(|range| Shard { range, ..Shard::default() });
            has_gap(&Shards { store_id: 1, shards: Some(shards.collect()) })
        };
        assert!(!leave_out_keys(exact.clone()));
        for missing in 0..exact.len() {
            assert!(leave_out_keys([&exact[..missing], &exact[missing + 1..]].concat()), "{missing}");
        }
        assert!(leave_out_keys(Vec::new()));
    }
}
