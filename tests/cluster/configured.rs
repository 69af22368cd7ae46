//! The effects of a configuration, seen from outside of a running node.

use std::{fs, process::Command};

use serde_json::json;

use crate::skipped::skipped;
use crate::support::{Folder, Plan, asked, next_host, single, within};

#[test]
fn a_store_reports_its_labels_and_capacity() {
    let folder = Folder::new();
    let before = "capacity = \"3TB\"\nlabels = [[\"zone\", \"z1\"], [\"rack\", \"r2\"]]\n\
                  replication.store-heartbeat-duration = \"100ms\"\n";
    let node = single(&folder, before);
    let host = node.plan.host.clone();
    within("a heartbeat has the size of the disk", || {
        asked(&node, "/stores")["stores"][0]["capacity"].as_u64().is_some_and(|bytes| bytes > 0)
    });
    let store = asked(&node, "/stores")["stores"][0].clone();
    assert_eq!(store["capacity"], 3u64 << 40);
    assert_eq!(store["labels"], json!([["zone", "z1"], ["rack", "r2"]]));
    assert_eq!(store["name"], host);
    assert_eq!(store["raft-address"], node.plan.address_at(20001));
    assert_eq!(store["client-address"], node.plan.address_at(20002));
    let prophet = asked(&node, "/prophet");
    assert_eq!(prophet["members"][0]["name"], host);
    assert_eq!(prophet["members"][0]["client-url"], format!("http://{}", node.plan.address_at(2379)));
    node.stop();
}

#[test]
fn other_nodes_dial_the_advertised_address() {
    let folder = Folder::new();
    let (first, outside) = (single(&folder, ""), next_host());
    // It binds every address and is known by one.
    let mut plan = Plan::store(&folder.0, &outside, &[&first.plan.host]);
    for (key, port) in [("addr-raft", 20001), ("addr-client", 20002)] {
        let bound = format!("{key} = \"{outside}:{port}\"");
        let advertised = format!("{key} = \"{outside}:{}\"\n", port + 100)
            + &format!("{} = \"{outside}:{}\"", key.replace("addr-", "addr-advertise-"), port + 100);
        plan.config = plan.config.replace(&bound, &advertised);
    }
    let mut second = plan.start();
    second.wait_until_ready();
    let dialled = |key: &str| {
        let stores = asked(&first, "/stores");
        let stores = stores["stores"].as_array().unwrap().clone();
        stores.iter().filter_map(|store| store[key].as_str().map(str::to_owned)).collect::<Vec<_>>()
    };
    assert!(dialled("raft-address").contains(&plan.address_at(20101)));
    assert!(dialled("client-address").contains(&plan.address_at(20102)));
    within("it takes a replica over that address", || {
        asked(&second, "/shards?local=true")["shards"].as_array().is_some_and(|shards| shards.len() == 1)
    });
    second.stop();
    first.stop();
}

/// The folder above holds the name of a new data folder. If that is not synced, a power cut can lose all the data.
#[test]
fn the_name_of_a_new_data_folder_is_synced() {
    needs_linux!();
    let traced = Command::new("strace").args(["-o", "/dev/null", "true"]).status();
    if !traced.is_ok_and(|status| status.success()) {
        return skipped("`strace` cannot trace a process here");
    }
    let folder = Folder::new();
    let plan = Plan::member(&folder.0, &next_host(), "", "");
    let above = fs::canonicalize(&plan.folder).unwrap();
    let trace = above.join("trace");
    let output: &str = trace.display().to_string().leak();
    // With -D the node itself is the child of this test.
    let launcher = vec!["strace", "-D", "-f", "--seccomp-bpf", "-y", "-e", "trace=fsync", "-o", output];
    let mut node = Plan { launcher, ..plan }.start();
    node.wait_until_ready();
    let synced = format!("<{}>", above.display());
    assert!(fs::read_to_string(&trace).unwrap().contains(&synced), "no fsync of {synced}");
    node.stop();
}

#[test]
fn a_cluster_is_founded_with_its_shards_and_replicas() {
    let folder = Folder::new();
    let replication = "\n[prophet.replication]\nmax-replicas = 1\ninitial-split-keys = [\"g\", \"p\"]\n";
    let plan = Plan::member(&folder.0, &next_host(), "", "replication.shard-heartbeat-duration = \"100ms\"\n");
    let mut first = Plan { config: plan.config.clone() + replication, ..plan }.start();
    first.wait_until_ready();
    let mut second = Plan::store(&folder.0, &next_host(), &[&first.plan.host]).start();
    second.wait_until_ready();
    within("three shards answer", || ["a", "g", "z"].iter().all(|key| first.writes(key, "v")));
    assert!(["a", "g", "z"].iter().all(|key| second.reads(key, "v")));
    let shards = asked(&first, "/shards")["shards"].as_array().unwrap().clone();
    let mut ranges: Vec<_> = shards.iter().map(|shard| shard["range"].clone()).collect();
    ranges.sort_by_key(|range| range["start"].as_str().unwrap().to_owned());
    let expected = [("", "g"), ("g", "p"), ("p", "")].map(|(start, end)| json!({"start": start, "end": end}));
    assert_eq!(ranges, expected);
    // One of them moves to the second store: it has two replicas for a moment, and then one again.
    within("both stores have shards, each of one replica", || {
        let shards = asked(&first, "/shards")["shards"].as_array().unwrap().clone();
        let homes = shards.iter().map(|shard| shard["replicas"].as_array().unwrap().clone());
        let stores: Vec<_> = homes.map(|replicas| replicas.iter().map(|r| r["store-id"].clone()).collect()).collect();
        let stores: &[Vec<serde_json::Value>] = &stores;
        stores.iter().all(|homes| homes.len() == 1) && stores.iter().any(|homes| homes != &stores[0])
    });
    assert!(["a", "g", "z"].iter().all(|key| first.reads(key, "v") && second.reads(key, "v")));
    second.stop();
    first.stop();
}

#[test]
fn an_entry_over_its_limit_is_refused() {
    let folder = Folder::new();
    let node = single(&folder, "raft.max-entry-bytes = \"2KB\"\nraft.max-size-per-msg = \"1KB\"\n");
    assert!(node.writes("k", &"v".repeat(1000)));
    let answer = node.set("k", &"w".repeat(3000));
    assert_eq!(answer.status, 400, "{answer:?}");
    assert!(answer.body.contains("max-entry-bytes"), "{answer:?}");
    assert!(node.reads("k", &"v".repeat(1000)));
    node.stop();
}
