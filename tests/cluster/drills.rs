//! Copies of a cluster's folders run beside their original, as `docs/reference/copies.md` describes.

use std::{io::ErrorKind, net::TcpListener};

use crate::{
    disasters::{copy, knows, start_all},
    members::{moved, three, voters},
    support::{Folder, Node, Plan, asked, ctl, next_host, within},
};

/// The ports of a node that take connections of other nodes: raft, client, Prophet and members.
const PORTS: [u16; 4] = [20001, 20002, 10001, 2380];

/// Three members and a store, all stopped, with the key `k`.
pub fn stopped_cluster(folder: &Folder) -> Vec<Plan> {
    let mut nodes = three(folder);
    let store = Plan::store(&folder.0, &next_host(), &[&nodes[0].plan.host]);
    nodes.extend(start_all(&[with_key(store, "replication.store-heartbeat-duration = \"200ms\"")]));
    // The first two nodes stay a majority of the shard.
    within("the replicas stay where they are", || {
        ctl(&nodes[0], &["config", "set", "resource-schedule-limit", "0"]).0 == 0
    });
    nodes.into_iter().map(Node::stop).collect()
}

pub fn with_key(plan: Plan, key: &str) -> Plan {
    Plan { config: format!("{key}\n{}", plan.config), ..plan }
}

/// A copy of each stopped node, whose file names new addresses for the hosts of all `plans`.
pub fn copies(folder: &Folder, plans: &[Plan]) -> Vec<Plan> {
    let hosts: Vec<_> = plans.iter().map(|plan| (plan.host.clone(), next_host())).collect();
    let copy_of = |original: &Plan| {
        let plan = moved(original.clone(), &hosts);
        let own_folder = Plan::new(&folder.0, &plan.host, "", "").folder;
        let config = plan.config.replace(original.folder.to_str().unwrap(), own_folder.to_str().unwrap());
        let plan = Plan { folder: own_folder, config, ..plan };
        copy(&original.data(), &plan.data());
        plan
    };
    plans.iter().map(copy_of).collect()
}

/// Listens in the place of stopped nodes.
struct Vacant(Vec<TcpListener>);

impl Vacant {
    fn new(plans: &[Plan]) -> Vacant {
        let addresses = plans.iter().flat_map(|plan| PORTS.map(|port| (plan.host.as_str(), port)));
        Vacant(addresses.map(|address| TcpListener::bind(address).unwrap()).collect())
    }

    fn assert_uncalled(&self) {
        for listener in &self.0 {
            listener.set_nonblocking(true).unwrap();
            let is_uncalled = listener.accept().is_err_and(|error| error.kind() == ErrorKind::WouldBlock);
            assert!(is_uncalled, "a copy has called {}", listener.local_addr().unwrap());
        }
    }
}

/// Each node takes a write of `key`.
pub fn all_write(nodes: &[Node], key: &str) {
    for node in nodes {
        within("the node writes", || node.writes(key, &node.plan.host));
    }
}

fn assert_lacks(nodes: &[Node], key: &str) {
    for node in nodes {
        within("the node serves", || node.reads("k", "v"));
        within("the other cluster's key is not there", || node.has_nothing_at(key));
    }
}

pub fn stop_all(nodes: Vec<Node>) {
    nodes.into_iter().for_each(|node| drop(node.stop()));
}

#[test]
#[ignore = "long: run by `.ci/run`"]
fn copies_and_their_originals_are_two_clusters() {
    let folder = Folder::new();
    let plans = stopped_cluster(&folder);
    let copies = copies(&folder, &plans);
    // The copies get ahead of the originals by an incarnation, which would lock these out.
    let vacant = Vacant::new(&plans);
    let drill = start_all(&copies);
    all_write(&drill, "drill");
    drill.into_iter().for_each(|node| drop(node.kill()));
    vacant.assert_uncalled();
    drop(vacant);

    let (originals, drill) = (start_all(&plans), start_all(&copies));
    all_write(&originals, "original");
    all_write(&drill, "drill");
    assert_lacks(&originals, "drill");
    assert_lacks(&drill, "original");
    within("the drill is healthy", || ctl(&drill[0], &["status"]).0 == 0);
    let known = format!("{}{}", asked(&originals[0], "/stores"), asked(&originals[0], "/prophet"));
    assert!(copies.iter().all(|copy| !known.contains(&format!("{}:", copy.host))), "{known}");

    stop_all(originals);
    assert_lacks(&start_all(&plans), "drill");
}

/// Prophet goes on naming the nodes that were not copied, also after a restart and to new nodes.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn no_node_of_a_drill_calls_one_that_was_not_copied() {
    let folder = Folder::new();
    let plans = stopped_cluster(&folder);
    let mut copies = copies(&folder, &plans[..2]);
    let vacant = Vacant::new(&plans);
    let first = copies[0].host.clone();
    copies.push(Plan::member(&folder.0, &next_host(), &format!("http://{first}:2380"), ""));
    copies.push(Plan::store(&folder.0, &next_host(), &[&first]));
    for _ in 0..2 {
        let drill: Vec<_> = copies.iter().map(Plan::start).collect();
        for node in &drill {
            within("the node serves", || ctl(node, &["get", "k"]).0 == 0);
            // The node asks every store and member that it knows.
            assert_ne!(ctl(node, &["status"]).0, 0, "two stores are missing");
        }
        vacant.assert_uncalled();
        all_write(&drill, "drill");
        within("the copies have their own new addresses on disk", || drill[..2].iter().all(|node| knows(node, node)));
        stop_all(drill);
    }
    vacant.assert_uncalled();
}

/// The first member's file names no peer, and the second one's still names the first original.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn single_copies_find_that_their_originals_run() {
    let folder = Folder::new();
    let nodes = three(&folder);
    // The first member need not be the first store, and then it saves a later store's address only after some seconds.
    within("its folder lists all stores", || nodes.iter().all(|node| knows(&nodes[0], node)));
    let plans: Vec<_> = nodes.into_iter().map(Node::stop).collect();
    let [first, second] = [0, 1].map(|node| copies(&folder, &plans[node..=node]).remove(0));
    // The copy starts beside the other members while its original is still down, and must not take that for a move.
    let mut originals = start_all(&plans[1..]);
    let mut alone = first.start();
    alone.wait_for_log("it calls no node at an address from before");
    within("the copy counts itself among the nodes that answer", || {
        let (_, status, _) = ctl(&alone, &["status", "-o", "json"]);
        serde_json::from_str::<serde_json::Value>(&status).is_ok_and(|status| status["stores-silent"] == 2)
    });
    originals.extend(start_all(&plans[..1]));
    for _ in 0..3 {
        let log = second.start_expecting_failure();
        assert!(log.contains("its original runs at"), "{log}");
    }
    within("the copy goes on alone", || ctl(&alone, &["recover", &plans[1].host, &plans[2].host, "--yes"]).0 == 0);
    within("the copy writes", || alone.writes("drill", "1") && alone.reads("k", "v"));
    all_write(&originals, "original");
    assert_lacks(&originals, "drill");
}

/// A copy that names the original's peers while its original is down is a node that has moved, for all that they know.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn a_node_whose_copy_took_its_place_is_vouched_for() {
    let folder = Folder::new();
    let mut nodes = three(&folder);
    within("it knows whom to ask", || nodes[..2].iter().all(|node| knows(&nodes[2], node)));
    let original = nodes.pop().unwrap().stop();
    let stray = copies(&folder, std::slice::from_ref(&original));
    let running = start_all(&stray);
    all_write(&running, "meanwhile");
    within("Prophet has taken it", || asked(&nodes[0], "/stores").to_string().contains(&format!("{}:", stray[0].host)));
    stop_all(running);

    let log = original.start_expecting_failure();
    assert!(log.contains("is an old copy") && log.contains("docs/reference/copies.md"), "{log}");
    let number = log.split_once("disown-incarnation = ").unwrap().1.split(' ').next().unwrap();
    let key = format!("disown-incarnation = {number}");
    let others: Vec<_> = nodes.into_iter().map(Node::stop).collect();
    // They run first, so that the original's first question reaches both, and they forget the copy.
    let mut nodes = start_all(&others);
    nodes.extend(start_all(&[with_key(original.clone(), &key)]));
    all_write(&nodes, "after");
    within("it has its place back", || voters(&nodes[2]).len() == 3 && ctl(&nodes[2], &["status"]).0 == 0);
    within("the other nodes have kept the write", || nodes[2].reads("meanwhile", &stray[0].host));

    // The key does not admit a folder that is an old copy by now, and the original does not need it again.
    nodes.pop().unwrap().stop();
    let log = with_key(stray[0].clone(), &key).start_expecting_failure();
    assert!(log.contains("is an old copy"), "{log}");
    all_write(&start_all(&[original]), "last");
}
