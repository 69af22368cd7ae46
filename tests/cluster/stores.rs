//! A cluster of stores whose only member of Prophet is the first, and helpers that query a node about the shards.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::support::{Folder, Node, Plan, asked, done, next_host, within};

/// Short heartbeats, so that changes are seen soon. Prophet cancels operators for a store that misses three of its
/// heartbeats, so these must outlast a slow sync on a busy machine.
pub const HEARTBEATS: &str =
    "replication.shard-heartbeat-duration = \"200ms\"\nreplication.store-heartbeat-duration = \"1s\"\n";
/// Heartbeats so rare that Prophet does not notice a dead store during a test.
pub const SELDOM: &str =
    "replication.shard-heartbeat-duration = \"200ms\"\nreplication.store-heartbeat-duration = \"60s\"\n";

/// The first is Prophet's only member, all are stores and ready.
pub fn cluster(folder: &Folder, stores: usize, replicas: usize) -> Vec<Node> {
    cluster_that_heartbeats(HEARTBEATS, folder, stores, replicas)
}

pub fn cluster_that_heartbeats(heartbeats: &str, folder: &Folder, stores: usize, replicas: usize) -> Vec<Node> {
    let first = Plan::member(&folder.0, &next_host(), "", "");
    let replication = format!("\n[prophet.replication]\nmax-replicas = {replicas}\n");
    let others: Vec<_> = (1..stores).map(|_| Plan::store(&folder.0, &next_host(), &[&first.host])).collect();
    let mut nodes = Vec::new();
    for plan in std::iter::once(first).chain(others) {
        // The first one registers first and gets the first shard.
        let config = format!("{heartbeats}{}{replication}", plan.config);
        let mut node = Plan { config, ..plan }.start();
        node.wait_until_ready();
        nodes.push(node);
    }
    within("every store is known and every shard is fully replicated", || {
        let known = asked(&nodes[0], "/stores")["stores"].as_array().map_or(0, Vec::len);
        let is_replicated =
            shards(&nodes[0]).iter().all(|shard| voters(shard).len() == replicas && leader(shard).is_some());
        let is_explained = |shard| nodes[0].request("GET", &format!("/explain?shard={}", id(shard)), b"").status == 200;
        known == stores && is_replicated && !shards(&nodes[0]).is_empty() && shards(&nodes[0]).iter().all(is_explained)
    });
    nodes
}

/// Prophet still repairs, and does not balance. Otherwise a replica may move after a test has looked where it is.
pub fn keep_replicas_in_place(node: &Node) {
    done(node, &["config", "set", "resource-schedule-limit", "0"]);
}

pub fn shards(node: &Node) -> Vec<Value> {
    asked(node, "/shards")["shards"].as_array().cloned().unwrap_or_default()
}

/// The shard that begins at `start`.
pub fn shard_at(node: &Node, start: &str) -> Value {
    let all = shards(node);
    all.iter().find(|shard| shard["range"]["start"] == start).unwrap_or_else(|| panic!("{start:?}: {all:?}")).clone()
}

pub fn id(shard: &Value) -> u64 {
    shard["shard-id"].as_u64().unwrap()
}

pub fn replicas(shard: &Value) -> impl Iterator<Item = &Value> {
    shard["replicas"].as_array().unwrap().iter()
}

pub fn store(replica: &Value) -> u64 {
    replica["store-id"].as_u64().unwrap()
}

pub fn voters(shard: &Value) -> BTreeSet<u64> {
    replicas(shard).filter(|replica| replica["learner"] == false).map(store).collect()
}

pub fn leader(shard: &Value) -> Option<u64> {
    replicas(shard).find(|replica| replica["role"] == "L").map(store)
}

pub fn store_of(node: &Node) -> u64 {
    asked(node, "/shards?local=true")["store-id"].as_u64().unwrap()
}

/// How many stores do not answer.
pub fn silent(node: &Node) -> u64 {
    asked(node, "/status")["stores-silent"].as_u64().unwrap()
}

pub fn state(node: &Node, store: u64) -> String {
    let stores = asked(node, "/stores")["stores"].as_array().unwrap().clone();
    stores.iter().find(|info| info["store-id"] == store).unwrap()["state"].as_str().unwrap().to_owned()
}
