//! The settled state of the side cluster: it has one history, all its replicas and all members of Prophet.

use std::collections::{BTreeMap, BTreeSet};

use matrixkv::types::Rng;
use serde_json::json;

use super::{Failure, Judged, SideCluster, client};
use crate::{
    check::{
        Invariant,
        converge::{self, Demand},
        sums,
    },
    cluster::call::{Call, elements},
};

/// Every shard and Prophet's group come to have all their voters, and no operator is left.
pub async fn demand_whole(cluster: &SideCluster) -> Judged {
    cluster.eventually(async || is_whole(cluster).await).await
}

async fn is_whole(cluster: &SideCluster) -> Result<(), String> {
    are_the_voters(cluster, &cluster.members()).await?;
    let mut bodies = BTreeMap::new();
    for node in cluster.nodes() {
        cluster.ask_ok(node, &Call::get("/ready?strict=true")).await?;
        bodies.insert(node, cluster.ask_ok(node, &Call::get("/shards")).await?.text());
    }
    let knobs = &cluster.knobs;
    let demand = Demand { replicas: knobs.replicas, lost_store: false, views: usize::MAX, zones: knobs.zones };
    converge::judge(&demand, &bodies)?;
    let asked = cluster.nodes()[0];
    converge::judge_operators(&cluster.ask_ok(asked, &Call::get("/operators")).await?.text())?;
    converge::judge_health(&cluster.ask_ok(asked, &Call::get("/status")).await?.text())
}

/// Whether the voters of Prophet's group are exactly the replicas that run on `nodes`.
pub async fn are_the_voters(cluster: &SideCluster, nodes: &[usize]) -> Result<(), String> {
    let body = cluster.ask_ok(nodes[0], &Call::get("/prophet")).await?.text();
    let voters = BTreeSet::from_iter(converge::prophet_voters(&body)?);
    let votes = |node: usize| cluster.member_on(node).is_some_and(|member| voters.contains(&member.0));
    match nodes.iter().find(|node| !votes(**node)) {
        Some(node) => Err(format!("node{node} runs none of Prophet's voters {voters:?}")),
        None => converge::judge_prophet(nodes.len(), &body),
    }
}

/// The cluster is whole, and every node serves old and new writes. What it has now must stay.
pub async fn demand_service(cluster: &SideCluster, rng: &mut Rng) -> Judged {
    demand_whole(cluster).await?;
    client::write(cluster, 8, rng).await?;
    client::demand_from_now(cluster, client::demand_all(cluster).await?);
    Ok(())
}

/// The last audit: the cluster serves, its replicas are equal, and the disks of the stopped nodes agree.
pub async fn demand_one_history(cluster: &SideCluster, rng: &mut Rng) -> Judged {
    demand_service(cluster, rng).await?;
    demand_equal_replicas(cluster).await?;
    cluster.stop(&cluster.nodes()).await?;
    let disks = cluster.nodes().into_iter().map(|node| (node, cluster.disk(node)));
    sums::recount_all(disks).into_iter().next().map_or(Ok(()), |(invariant, why)| Err(Failure(invariant, why)))
}

async fn demand_equal_replicas(cluster: &SideCluster) -> Judged {
    let asked = cluster.nodes()[0];
    cluster.eventually(async || cluster.ask_ok(asked, &Call::post("/verify", json!({}))).await).await?;
    let compare = async || {
        let called = cluster.ask_ok(asked, &Call::get("/verify")).await?;
        let compared = called.json()["replicas"].take();
        let is_decided = compared.is_object() && elements(&compared["undecided"]).is_empty();
        if is_decided { Ok(compared) } else { Err(format!("a verification does not end: {called}")) }
    };
    match elements(&cluster.eventually(compare).await?["different"]) {
        [] => Ok(()),
        [shard, ..] => Err(Failure(Invariant::Applied, format!("the replicas of shard {shard} differ"))),
    }
}
