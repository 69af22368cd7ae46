//! Queries the cluster's state over HTTP as an administrator would, from a separate machine.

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
        converge::{self, Requirement},
        settings,
    },
    knobs::LONG_DOWN_TIME,
    show,
};

/// The interval between two polls of the cluster.
const PERIOD: Duration = Duration::from_millis(200);
const PERIOD_MAX: Duration = Duration::from_secs(5);

/// The settings that determine replica placement in a converged cluster.
struct Wanted {
    replicas: usize,
    /// The number of zones to spread replicas over, or 0 if zones are ignored.
    zones: usize,
    forgives_silence: bool,
}

impl Wanted {
    /// Takes the settings from the knobs, or from Prophet if they were changed during the run. A separate check
    /// verifies what Prophet reports.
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

    /// Returns whether the replicas of a lost store get rebuilt. That requires the store to be declared down
    /// eventually, and enough running stores to take them.
    fn is_replaced(&self, up: usize) -> bool {
        !self.forgives_silence && self.replicas <= up
    }
}

/// Sends `GET path` to `node`, and returns the body. Any status other than 200 is an error.
pub async fn get(cluster: &impl Cluster, node: usize, path: &'static str) -> Result<String, String> {
    match ask(cluster, node, cluster.client_address(node), Call::get(path)).await? {
        answer if answer.status == 200 => Ok(String::from_utf8_lossy(&answer.body).into_owned()),
        answer => Err(format!("node{node} answers {path} with {}", answer.status)),
    }
}

/// Sends a request like [`get`], and parses the body as JSON.
pub async fn get_json<T: DeserializeOwned>(
    cluster: &impl Cluster,
    node: usize,
    path: &'static str,
) -> Result<T, String> {
    let body = get(cluster, node, path).await?;
    serde_json::from_str(&body).map_err(|error| format!("node{node} answers {path} with {body}: {error}"))
}

/// Sends `POST path` to `node`, and returns the HTTP status.
pub async fn post(cluster: &impl Cluster, node: usize, path: &'static str, body: String) -> Result<u16, String> {
    Ok(ask(cluster, node, cluster.client_address(node), Call::new("POST", path, body)).await?.status)
}

/// Checks that the cluster is currently fully replicated and healthy, with no operators running. The error describes
/// the first problem.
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
    if is_converged && (!cluster.lost_a_data_dir() || wanted.is_replaced(up)) {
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

/// Picks the node to query about the whole cluster. Prefers node1, because few plans destroy its data directory.
fn someone(cluster: &impl Cluster) -> Result<usize, String> {
    let up = cluster.nodes_up();
    let first = up.iter().find(|node| **node == 1).or(up.first());
    first.copied().ok_or_else(|| "no node is up".into())
}

/// Checks that every shard and Prophet's group currently have all their replicas. The error describes the first
/// problem.
///
/// Listing all shards refreshes a node's route cache, which would hide stale routes from the rest of the run. So with
/// even seeds only one node lists all shards, and the others only report their store id.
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
    let lost_store = cluster.lost_a_data_dir() && !wanted.is_replaced(bodies.len());
    converge::check(&Requirement { replicas: wanted.replicas, lost_store, views, zones: wanted.zones }, &bodies)?;
    has_all_members(cluster).await
}

/// Checks that Prophet's group has the expected number of voters, and every expected member.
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

/// Returns whether every voter in Prophet's group is a live replica. After a data directory is lost, the old replica
/// remains a voter until it is replaced.
pub async fn is_prophet_alive(cluster: &impl Cluster) -> Result<bool, String> {
    let Prophet { members, .. } = get_json(cluster, someone(cluster)?, "/prophet").await?;
    let living = cluster.record().observer.model().shards.prophet_members();
    Ok(members.iter().filter(|member| member.voter).all(|voter| living.values().any(|living| living.0 == voter.id)))
}

/// Waits until the cluster is fully replicated, and returns that time. Fails with the last problem at `until`.
pub async fn wait_until_fully_replicated(cluster: &impl Cluster, until: Duration) -> Result<Duration, String> {
    retry(cluster, until, PERIOD, || is_fully_replicated(cluster)).await.map(|()| cluster.now())
}

/// Checks liveness: retries `reach` for up to [`Cluster::SETTLES_WITHIN`], and returns whether it succeeded. On
/// timeout, reports the last error as a violation.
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
