//! The effects of commands, and whether the cluster shows them.

use std::{fmt, time::Duration};

use serde_json::Value;

use super::{ask, reason};
use crate::{client::http::Answer, env::Env};

/// A store with the name of its node.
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

/// The effect of a command.
pub(super) enum Goal {
    /// That store leads the shard.
    Leads { shard: u64, store: Store },
    /// The shard has a voter on that store.
    Has { shard: u64, store: Store },
    /// It has no replica there.
    HasNot { shard: u64, store: Store },
    /// The store holds no replica.
    Empty { store: Store },
    /// A shard begins at that key, and Prophet knows it.
    Begins { key: String },
    /// The store is in that state.
    State { store: Store, state: &'static str },
    /// Each shard has a leader and a majority.
    Served,
    /// Prophet has no such member.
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
            Goal::State { store, state } => write!(f, "{store} is {state}"),
            Goal::Served => write!(f, "every shard can be read and written"),
            Goal::NoMember { name, .. } => write!(f, "{name} is no member of Prophet"),
        }
    }
}

impl Goal {
    /// The shard of the command, if it concerns one.
    pub fn shard(&self) -> Option<u64> {
        match *self {
            Goal::Leads { shard, .. } | Goal::Has { shard, .. } | Goal::HasNot { shard, .. } => Some(shard),
            Goal::Begins { .. } | Goal::Empty { .. } | Goal::State { .. } => None,
            Goal::Served | Goal::NoMember { .. } => None,
        }
    }
}

/// The shards in the body of `/shards`.
pub(super) fn shards(body: &Value) -> impl Iterator<Item = &Value> {
    body["shards"].as_array().into_iter().flatten()
}

/// Whether the shards leave out some keys.
fn has_gap(known: &Value) -> bool {
    let mut ranges: Vec<_> = shards(known).map(|shard| [&shard["range"]["start"], &shard["range"]["end"]]).collect();
    ranges.sort_by_key(|[start, _]| start.as_str());
    let starts = ranges.iter().map(|[start, _]| start.as_str()).chain([Some("")]);
    let ends = [Some("")].into_iter().chain(ranges.iter().map(|[_, end]| end.as_str()));
    !starts.eq(ends)
}

/// Looks at a cluster, and gives it the commands of `operate.rs`.
pub(super) struct Asker<'a, E: Env> {
    pub env: &'a E,
    pub nodes: &'a [String],
    pub patience: Duration,
}

impl<E: Env> Asker<'_, E> {
    pub async fn get(&self, path: &str) -> Result<Value, String> {
        match ask(self.env, self.nodes, "GET", path, &[]).await {
            Ok(Answer { status: 200, body, .. }) => serde_json::from_slice(&body).map_err(|error| error.to_string()),
            Ok(Answer { status, body, .. }) => Err(reason(status, &body)),
            Err(error) => Err(error.to_string()),
        }
    }

    /// `None` if the goal is reached, otherwise the present state.
    pub async fn reached(&self, goal: &Goal) -> Result<Option<String>, String> {
        match goal {
            Goal::Begins { key } => {
                let known = self.get("/shards").await?;
                let mut all = shards(&known);
                let Some(shard) = all.find(|shard| shard["range"]["start"] == **key) else {
                    return Ok(Some(format!("no shard begins at {key:?}")));
                };
                // Prophet explains a shard once its leader has reported it.
                let explanation = self.get(&format!("/explain?shard={}", shard["shard-id"])).await;
                Ok(explanation.err().map(|why| format!("Prophet does not know the new shard yet: {why}")))
            }
            Goal::Leads { shard, store } => {
                let replica = self.replica(*shard, store).await?;
                let leads = replica.as_ref().is_some_and(|replica| replica["role"] == "L");
                Ok((!leads).then(|| format!("{store} does not lead shard {shard}")))
            }
            Goal::Has { shard, store } => {
                let replica = self.replica(*shard, store).await?;
                let votes = replica.as_ref().is_some_and(|replica| replica["learner"] == false);
                Ok((!votes).then(|| format!("shard {shard} has no voter on {store}")))
            }
            Goal::HasNot { shard, store } => {
                let replica = self.replica(*shard, store).await?;
                Ok(replica.map(|_| format!("shard {shard} still has a replica on {store}")))
            }
            Goal::Empty { store } => self.emptied(store).await,
            Goal::NoMember { member, name } => {
                let known = self.get("/prophet").await?;
                let mut all = known["members"].as_array().into_iter().flatten();
                Ok(all.any(|known| known["id"] == *member).then(|| format!("{name} is still a member of Prophet")))
            }
            Goal::Served => {
                if has_gap(&self.get("/shards").await?) {
                    return Ok(Some("some keys are in no shard yet".into()));
                }
                let status = self.get("/status").await?;
                let [unavailable, leaderless] =
                    ["shards-unavailable", "shards-leaderless"].map(|name| status[name].as_u64().unwrap_or(u64::MAX));
                let is_served = (unavailable, leaderless) == (0, 0);
                Ok((!is_served).then(|| format!("{unavailable} shards lack a majority, {leaderless} others a leader")))
            }
            Goal::State { store, state } => {
                let is = self.info(store).await?["state"].clone();
                Ok((is != *state).then(|| format!("{store} is {is}, not {state}")))
            }
        }
    }

    async fn emptied(&self, store: &Store) -> Result<Option<String>, String> {
        let held = self.shards_on(store).await?.len();
        if held > 0 {
            return Ok(Some(format!("{store} holds {held} replicas")));
        }
        // No shard has a replica there any more. The store's heartbeats show replicas that it has not destroyed yet.
        let info = self.info(store).await?;
        let is_heard = !info["last-heartbeat-ms-ago"].is_null() && info["state"] != "down";
        let own = if is_heard { info["shard-count"].as_u64().unwrap_or_default() } else { 0 };
        Ok((own > 0).then(|| format!("{store} still has {own} replicas by its last heartbeat")))
    }

    /// The first shard without a leader.
    pub async fn leaderless(&self) -> Result<Option<u64>, String> {
        let known = self.get("/shards").await?;
        let is_led =
            |shard: &Value| shard["replicas"].as_array().is_some_and(|all| all.iter().any(|one| one["role"] == "L"));
        Ok(shards(&known).find(|shard| !is_led(shard)).and_then(|shard| shard["shard-id"].as_u64()))
    }

    /// The shards with a replica on that store.
    pub async fn shards_on(&self, store: &Store) -> Result<Vec<u64>, String> {
        let known = self.get("/shards").await?;
        let held = shards(&known).filter(|shard| {
            let mut replicas = shard["replicas"].as_array().into_iter().flatten();
            replicas.any(|replica| replica["store-id"] == store.id)
        });
        Ok(held.filter_map(|shard| shard["shard-id"].as_u64()).collect())
    }

    /// The store in `/stores`; `null` if it is not there.
    async fn info(&self, store: &Store) -> Result<Value, String> {
        let stores = self.get("/stores").await?;
        let mut all = stores["stores"].as_array().into_iter().flatten();
        Ok(all.find(|info| info["store-id"] == store.id).cloned().unwrap_or_default())
    }

    async fn replica(&self, shard: u64, store: &Store) -> Result<Option<Value>, String> {
        let known = self.get("/shards").await?;
        let mut all = shards(&known);
        let found = all.find(|known| known["shard-id"] == shard).ok_or(format!("there is no shard {shard}"))?;
        let mut replicas = found["replicas"].as_array().into_iter().flatten();
        Ok(replicas.find(|replica| replica["store-id"] == store.id).cloned())
    }
}
