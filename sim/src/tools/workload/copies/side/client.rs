//! The client of the side cluster. It writes each key once and deletes none, so a node that lacks an acknowledged key
//! has lost a write or serves old data. Only a restore releases writes from that demand, see [`excuse`].

use std::{collections::BTreeSet, time::Duration};

use futures_util::future::join_all;
use madsim::time::sleep;
use matrixkv::types::Rng;
use serde_json::json;

use super::{Failure, Judged, SideCluster};
use crate::{
    check::Invariant,
    cluster::call::{Call, elements, encoded},
    knobs::{millis, pick},
    show,
};

/// The writes so far.
#[derive(Default)]
pub(super) struct Writes {
    sent: u64,
    /// The writes that must stay, in the order of their acknowledgements.
    demanded: Vec<Acknowledged>,
}

/// A write that was acknowledged.
#[derive(Clone)]
pub struct Acknowledged {
    pub key: String,
    pub at: Duration,
}

impl Acknowledged {
    fn missing_on(&self, node: usize) -> Failure {
        let Acknowledged { key, at } = self;
        Failure(Invariant::Durable, format!("node{node} lacks {key}, which was acknowledged at {}", show::time(*at)))
    }
}

/// These writes may be lost from now on.
pub fn excuse(cluster: &SideCluster, may_be_lost: impl Fn(&Acknowledged) -> bool) {
    cluster.state().writes.demanded.retain(|write| !may_be_lost(write));
}

/// Has so many writes acknowledged, through any nodes.
pub async fn write(cluster: &SideCluster, count: u64, rng: &mut Rng) -> Judged {
    for _ in 0..count {
        cluster.eventually(async || try_write(cluster, rng).await).await?;
    }
    Ok(())
}

/// Sends one write to any node.
pub async fn try_write(cluster: &SideCluster, rng: &mut Rng) -> Result<(), String> {
    let serving = cluster.serving();
    if serving.is_empty() {
        return Err("no node runs".into());
    }
    cluster.state().writes.sent += 1;
    let prefix = cluster.knobs.key(rng.below(cluster.knobs.keys as u64) as usize);
    let key = format!("{prefix}-{}", cluster.state().writes.sent);
    cluster.ask_ok(pick(rng, &serving), &Call::post("/set", json!({ "key": key, "value": "v" }))).await?;
    cluster.state().writes.demanded.push(Acknowledged { key, at: cluster.now() });
    Ok(())
}

/// Does `work`, while keys are written and read through all nodes. Any of these requests may fail.
pub async fn during<T>(cluster: &SideCluster, mut rng: Rng, work: impl Future<Output = T>) -> T {
    // Each node has a reader of its own, so that a node which does not answer hides no other.
    let readers = join_all(cluster.nodes().into_iter().map(|node| keep_reading(cluster, node, rng.fork())));
    let writer = async {
        loop {
            sleep(rng.duration(millis(10), millis(600))).await;
            let _ = try_write(cluster, &mut rng).await;
        }
    };
    tokio::select! {
        biased;
        result = work => result,
        _ = readers => unreachable!("readers never end"),
        result = writer => result,
    }
}

async fn keep_reading(cluster: &SideCluster, node: usize, mut rng: Rng) {
    loop {
        sleep(rng.duration(millis(10), millis(600))).await;
        // An old copy lacks the last writes, and a wrong recovery may lose any.
        let among = cluster.state().writes.demanded.len().clamp(1, pick(&mut rng, &[1, 5, usize::MAX]));
        let write = cluster.state().writes.demanded.iter().nth_back(rng.below(among as u64) as usize).cloned();
        if let Some(write) = write.filter(|_| cluster.serving().contains(&node)) {
            let _ = read(cluster, node, &write).await;
        }
    }
}

async fn read(cluster: &SideCluster, node: usize, write: &Acknowledged) -> Result<(), String> {
    let call = Call::get(format!("/kv/{}", write.key));
    let called = cluster.ask(node, &call).await;
    // The write may have been excused while the read waited.
    if called.status() == Some(404) && cluster.state().writes.demanded.iter().any(|other| other.key == write.key) {
        cluster.fail(write.missing_on(node));
    }
    if called.status() == Some(200) { Ok(()) } else { Err(format!("node{node} answers {call} with {called}")) }
}

/// Each node that runs must serve all acknowledged writes. Gives the keys that the last node has.
pub async fn demand_all(cluster: &SideCluster) -> Result<BTreeSet<String>, Failure> {
    let demanded = cluster.state().writes.demanded.clone();
    let mut keys = BTreeSet::new();
    for node in cluster.serving() {
        keys = cluster.eventually(async || scan(cluster, node).await).await?;
        if let Some(write) = demanded.iter().find(|write| !keys.contains(&write.key)) {
            return Err(write.missing_on(node));
        }
        // A follower answers the read of a single key from its own replica.
        for write in demanded.iter().rev().take(cluster.knobs.keys) {
            cluster.eventually(async || read(cluster, node, write).await).await?;
        }
    }
    Ok(keys)
}

/// The `keys` that a read has found must stay from now on, whether their writes were acknowledged or not.
pub fn demand_from_now(cluster: &SideCluster, mut keys: BTreeSet<String>) {
    let demanded = &mut cluster.state().writes.demanded;
    demanded.iter().for_each(|write| _ = keys.remove(&write.key));
    demanded.extend(keys.into_iter().map(|key| Acknowledged { key, at: cluster.now() }));
}

async fn scan(cluster: &SideCluster, node: usize) -> Result<BTreeSet<String>, String> {
    let mut keys = BTreeSet::new();
    let mut start = "k".to_owned();
    while !start.is_empty() {
        let call = Call::get(format!("/scan?limit=1000&end=l&start={}", encoded(&start)));
        let page = cluster.ask_ok(node, &call).await?.json();
        keys.extend(elements(&page["rows"]).iter().filter_map(|row| row["key"].as_str()).map(str::to_owned));
        start = page["next"].as_str().unwrap_or_default().to_owned();
    }
    Ok(keys)
}
