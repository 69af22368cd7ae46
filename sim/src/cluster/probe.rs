//! Asks the nodes over HTTP what an administrator would ask, from a machine of its own.

use std::{collections::BTreeMap, time::Duration};

use matrixkv::{
    api::{cluster::Prophet, operators::Operators},
    config::parse_duration,
};
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::{
    Cluster,
    call::{Call, ask},
    diagnosis, login, retry,
};
use crate::{
    check::{
        Invariant,
        converge::{self, Demand},
        settings,
    },
    knobs::LONG_DOWN_TIME,
    show,
};

/// How long until the cluster is looked at again.
const PERIOD: Duration = Duration::from_millis(200);
const PERIOD_MAX: Duration = Duration::from_secs(5);

/// The settings that decide where the replicas of a converged cluster are.
struct Wanted {
    replicas: usize,
    /// The zones that replicas are moved apart by; 0 is none.
    zones: usize,
    forgives_silence: bool,
}

impl Wanted {
    /// Those of the knobs, or those that Prophet shows after a change. Another check judges what it shows.
    async fn of(cluster: &impl Cluster) -> Result<Wanted, String> {
        let knobs = cluster.knobs();
        if !cluster.has_changed_settings() {
            return Ok(Wanted {
                replicas: knobs.replicas,
                zones: knobs.zones,
                forgives_silence: knobs.forgives_silence(),
            });
        }
        let shown = settings::shown(&get(cluster, someone(cluster)?, "/config").await?)?;
        let value = |key: &str| shown.get(key).ok_or_else(|| format!("the settings lack {key}"));
        let is_long = |key| value(key).map(|time| parse_duration(time) >= Some(LONG_DOWN_TIME));
        let labels = value("location-labels")?;
        let moves_apart = (labels.contains("zone") || labels == "[]") && value("resource-schedule-limit")? != "0";
        Ok(Wanted {
            replicas: value("max-replicas")?.parse().map_err(|error| format!("max-replicas: {error}"))?,
            zones: if moves_apart { knobs.zones } else { 0 },
            forgives_silence: is_long("max-peer-down-time")? && is_long("max-container-down-time")?,
        })
    }

    /// Whether the replicas of a lost store are rebuilt: its silence can end in "down", and another store can take
    /// them.
    fn is_replaced(&self, up: usize) -> bool {
        !self.forgives_silence && self.replicas <= up
    }
}

/// `GET path` of `node`: the body of a 200, or what came instead.
pub async fn get(cluster: &impl Cluster, node: usize, path: &'static str) -> Result<String, String> {
    match ask(cluster, node, cluster.client_address(node), Call::get(path)).await? {
        answer if answer.status == 200 => Ok(String::from_utf8_lossy(&answer.body).into_owned()),
        answer => Err(format!("node{node} answers {path} with {}", answer.status)),
    }
}

/// As [`get`], with the body parsed as JSON.
pub async fn get_json<T: DeserializeOwned>(
    cluster: &impl Cluster,
    node: usize,
    path: &'static str,
) -> Result<T, String> {
    let body = get(cluster, node, path).await?;
    serde_json::from_str(&body).map_err(|error| format!("node{node} answers {path} with {body}: {error}"))
}

/// `POST path` of `node`: the status of the answer.
pub async fn post(cluster: &impl Cluster, node: usize, path: &'static str, body: String) -> Result<u16, String> {
    Ok(ask(cluster, node, cluster.client_address(node), Call::new("POST", path, body)).await?.status)
}

/// Whether the cluster is as a healed one must be, right now, and calm; if not, the first thing that is wrong.
pub async fn is_fully_replicated(cluster: &impl Cluster) -> Result<(), String> {
    let wanted = Wanted::of(cluster).await?;
    has_replicas(cluster, &wanted).await?;
    let someone = someone(cluster)?;
    let Operators { running, .. } = get_json(cluster, someone, "/operators").await?;
    if let Some(first) = running.first() {
        return Err(format!("{} operators are under way, such as {}", running.len(), serde_json::json!(first)));
    }
    let (up, knobs) = (cluster.nodes_up().len(), cluster.knobs());
    let is_converged = up == knobs.nodes && wanted.replicas <= up;
    if is_converged && (!cluster.lost_a_folder() || wanted.is_replaced(up)) {
        let status: Value = get_json(cluster, someone, "/status").await?;
        if status["healthy"] != true {
            return Err(format!("the cluster is not healthy: {}", status["problems"]));
        }
    }
    if knobs.has_users {
        login::are_strangers_refused(cluster).await?;
    }
    cluster.record().observer.model().shards.lingering().map_or(Ok(()), Err)
}

/// The node that is asked for the others: node1, which loses its folder in few plans.
fn someone(cluster: &impl Cluster) -> Result<usize, String> {
    let up = cluster.nodes_up();
    let first = up.iter().find(|node| **node == 1).or(up.first());
    first.copied().ok_or_else(|| "no node is up".into())
}

/// Whether every shard and Prophet's group have all that they should, right now; else the first thing that is wrong. A
/// node that is asked for all shards learns all routes by that, and stale ones are never seen again; so in every second
/// seed only one node is, and the others only report their store id.
pub async fn is_replicated(cluster: &impl Cluster) -> Result<(), String> {
    has_replicas(cluster, &Wanted::of(cluster).await?).await
}

async fn has_replicas(cluster: &impl Cluster, wanted: &Wanted) -> Result<(), String> {
    if let Some(step) = cluster.procedure() {
        return Err(format!("an administrator {step}"));
    }
    let mut bodies = BTreeMap::new();
    let views = if cluster.knobs().seed.is_multiple_of(2) { 1 } else { usize::MAX };
    for node in cluster.nodes_up() {
        let path = if bodies.len() < views { "/shards" } else { "/shards?local=true" };
        bodies.insert(node, get_json(cluster, node, path).await?);
    }
    if bodies.is_empty() {
        return Err("no node is up".into());
    }
    let lost_store = cluster.lost_a_folder() && !wanted.is_replaced(bodies.len());
    converge::judge(&Demand { replicas: wanted.replicas, lost_store, views, zones: wanted.zones }, &bodies)?;
    has_all_members(cluster).await
}

/// Whether Prophet's group has all its voters; else how many it has.
pub async fn has_all_members(cluster: &impl Cluster) -> Result<(), String> {
    let members = cluster.members();
    let shown: Prophet = get_json(cluster, someone(cluster)?, "/prophet").await?;
    let voters = shown.members.iter().filter(|member| member.voter).count();
    if voters != members.len() {
        return Err(format!("Prophet's group has {voters} voters instead of {}", members.len()));
    }
    let is_missing = |name: &String| shown.members.iter().all(|member| member.name != *name);
    let missing = members.into_iter().map(|node| cluster.name(node)).find(is_missing);
    missing.map_or(Ok(()), |name| Err(format!("{name} is no member of Prophet")))
}

/// Whether each voter of Prophet's group is a running replica. After the loss of a data folder the old one counts as a
/// voter until its successor has come.
pub async fn is_prophet_alive(cluster: &impl Cluster) -> Result<bool, String> {
    let Prophet { members, .. } = get_json(cluster, someone(cluster)?, "/prophet").await?;
    let living = cluster.record().observer.model().shards.prophet_members();
    Ok(members.iter().filter(|member| member.voter).all(|voter| living.values().any(|living| living.0 == voter.id)))
}

/// Waits until the cluster is fully replicated, and gives the time. If it is not at `until`, gives the reason.
pub async fn wait_until_fully_replicated(cluster: &impl Cluster, until: Duration) -> Result<Duration, String> {
    retry(cluster, until, PERIOD, || is_fully_replicated(cluster)).await.map(|()| cluster.now())
}

/// The judge of progress: tries `reach` until it succeeds, within [`Cluster::SETTLES_WITHIN`]. Otherwise it reports the
/// last obstacle as a violation. Whether it has succeeded.
pub async fn eventually<G: Cluster>(cluster: &G, mut reach: impl AsyncFnMut() -> Result<(), String>) -> bool {
    let began = cluster.now();
    while let Err(why) = reach().await {
        let waited = cluster.now() - began;
        if waited >= G::SETTLES_WITHIN {
            let message = format!("all faults are healed, and for {} {why}", show::time(G::SETTLES_WITHIN));
            cluster.record().violation(Invariant::Converged, cluster.now(), message);
            // Boxed, so that the futures of the many callers stay small.
            Box::pin(diagnosis::note_if_unrecovered(cluster)).await;
            return false;
        }
        cluster.sleep((waited / 10).clamp(PERIOD, PERIOD_MAX)).await;
    }
    true
}
