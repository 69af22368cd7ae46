//! Strict readiness: an orchestrator may take the next node away when this one has it.

use std::fs;

use crate::{
    no_file::{hosts, plan, started},
    support::{Folder, Node, asked, ctl, done, within},
};

/// The reason why the node is not strictly ready; empty if it is.
fn lack(node: &Node) -> String {
    let answer = node.request("GET", "/ready?strict=true", b"");
    if answer.status == 200 { String::new() } else { answer.body }
}

#[test]
fn an_empty_node_is_strictly_ready_only_with_its_replicas() {
    needs_linux!();
    let (folder, hosts) = (Folder::new(), hosts::<3>());
    let [first, second, third] =
        started(&folder, &hosts, &hosts, &["MATRIXKV_PROPHET_REPLICATION_INITIAL_SPLIT_KEYS=m"]);
    assert!(first.writes("k", "v"));
    done(&first, &["config", "set", "replica-schedule-limit", "0"]);
    let third = third.stop();
    fs::remove_dir_all(third.data()).unwrap();
    let mut third = third.start();
    third.wait_until_ready();
    within("it names its lack", || {
        let lack = lack(&third);
        assert!(!lack.is_empty(), "it is ready without a replica");
        lack.contains("2 of 2 shards lack a replica because of this node")
    });
    assert_ne!(ctl(&third, &["health", "--ready", "--strict"]).0, 0);
    within("the others are not held up", || lack(&first).is_empty() && lack(&second).is_empty());

    done(&first, &["config", "set", "replica-schedule-limit", "4"]);
    within("it is refilled", || lack(&third).is_empty());
    assert_eq!(asked(&third, "/shards?local=true")["shards"].as_array().unwrap().len(), 2);

    // The cluster bears the loss of the next node at once, and a dead peer blocks no start.
    first.kill();
    within("the others serve", || second.reads("k", "v"));
    let mut second = second.stop().start();
    second.wait_until_ready();
    within("it is strictly ready beside a dead peer", || lack(&second).is_empty());
    within("the condition has latched", || ctl(&third, &["health", "--ready", "--strict"]).0 == 0);
}

#[test]
fn an_empty_node_rejoins_a_cluster_with_fewer_nodes_than_replicas() {
    needs_linux!();
    let (folder, hosts) = (Folder::new(), hosts::<3>());
    let [first, _second, third] = started(&folder, &hosts, &hosts, &["MATRIXKV_PROPHET_REPLICATION_MAX_REPLICAS=5"]);
    assert!(first.writes("k", "v"));
    let third = third.stop();
    fs::remove_dir_all(third.data()).unwrap();
    let mut third = third.start();
    third.wait_until_ready();
    within("the voter of its lost folder goes", || lack(&third).is_empty());
    first.kill();
    within("two of three are a majority again", || third.reads("k", "v"));
}

#[test]
fn a_node_that_its_peers_cannot_reach_is_not_strictly_ready() {
    needs_linux!();
    let (folder, hosts) = (Folder::new(), hosts::<3>());
    let [_first, _second, third] = started(&folder, &hosts, &hosts, &[]);
    third.stop();
    let bound = format!("MATRIXKV_ADDR_CLIENT={}:9082", hosts[2]).leak();
    let advertised = format!("MATRIXKV_ADDR_ADVERTISE_CLIENT={}:8082", hosts[2]).leak();
    let mut third = plan(&folder, &hosts[2], &hosts, &[bound, advertised]).start();
    third.wait_until_ready();
    within("it names the address", || {
        let lack = lack(&third);
        assert!(!lack.is_empty(), "it is ready although no peer reaches it");
        lack.contains(&format!("cannot reach this node at {}:8082", hosts[2]))
    });
}

/// No node reaches Prophet, and the shards serve.
#[test]
fn one_node_stands_in_while_none_has_rejoined() {
    needs_linux!();
    let (folder, hosts) = (Folder::new(), hosts::<3>());
    started(&folder, &hosts, &hosts, &[]).into_iter().for_each(|node| drop(node.stop()));
    let mut nodes = hosts.each_ref().map(|host| {
        let bound = format!("MATRIXKV_PROPHET_RPC_ADDR={host}:9083").leak();
        let advertised = format!("MATRIXKV_PROPHET_RPC_ADVERTISE_ADDR={host}:8083").leak();
        plan(&folder, host, &hosts, &[bound, advertised]).start()
    });
    nodes.iter_mut().for_each(Node::wait_until_ready);
    within("one is ready", || {
        let ready = nodes.iter().filter(|node| lack(node).is_empty()).count();
        assert!(ready <= 1, "a disruption budget would let one go");
        ready == 1
    });
}
