//! Prophet's members come and go: one is removed, one loses its data folder, and one founds a second cluster without
//! meaning to.

use std::{collections::BTreeMap, fs, thread::sleep, time::Duration};

use crate::support::{Folder, Node, Plan, asked, ctl, done, next_host, within};

/// Short heartbeats, so that what changes is known soon.
const HEARTBEATS: &str = "replication.store-heartbeat-duration = \"200ms\"\n";

/// Three members of Prophet, all stores and ready, with a key.
pub fn three(folder: &Folder) -> Vec<Node> {
    three_with_heartbeats(folder, HEARTBEATS)
}

/// The same with these further sections.
pub fn three_with(folder: &Folder, sections: &str) -> Vec<Node> {
    three_with_heartbeats(folder, &format!("{HEARTBEATS}\n{sections}"))
}

/// The same with these keys for the intervals of heartbeats.
pub fn three_with_heartbeats(folder: &Folder, heartbeats: &str) -> Vec<Node> {
    let hosts: Vec<String> = (0..3).map(|_| next_host()).collect();
    let join = |node| if node == 0 { String::new() } else { format!("http://{}:2380", hosts[0]) };
    let plans = hosts.iter().enumerate().map(|(node, host)| Plan::member(&folder.0, host, &join(node), heartbeats));
    let mut nodes: Vec<Node> = plans.map(|plan| plan.start()).collect();
    nodes.iter_mut().for_each(Node::wait_until_ready);
    within("all vote", || voters(&nodes[0]).len() == 3);
    within("each has a replica", || {
        let shards = asked(&nodes[0], "/shards");
        let replicas = shards["shards"][0]["replicas"].as_array().cloned().unwrap_or_default();
        replicas.iter().filter(|replica| replica["learner"] == false).count() == 3
    });
    within("it is written", || nodes[0].writes("k", "v"));
    nodes
}

/// Prophet's voters: their names and numbers.
pub fn voters(node: &Node) -> BTreeMap<String, u64> {
    let known = asked(node, "/prophet");
    let members = known["members"].as_array().cloned().unwrap_or_default();
    let voters = members.iter().filter(|member| member["voter"] == true);
    voters.map(|member| (member["name"].as_str().unwrap().to_owned(), member["id"].as_u64().unwrap())).collect()
}

fn refused(node: &Node, member: &str, status: i32, why: &str) {
    let (code, _, stderr) = ctl(node, &["prophet", "remove", member]);
    assert!(code == status && stderr.contains(why), "{code}: {stderr}");
}

#[test]
#[ignore = "long: run by `.ci/run`"]
fn a_member_is_removed_and_its_store_goes_on() {
    let folder = Folder::new();
    let mut nodes = three(&folder);
    let names: Vec<String> = nodes.iter().map(|node| node.plan.host.clone()).collect();
    refused(&nodes[0], "unknown", 4, "Prophet has no member");
    let dead = nodes.pop().unwrap().kill();
    // Until its leader misses it.
    sleep(Duration::from_secs(3));
    refused(&nodes[0], &names[1], 1, "it would lose its quorum");
    done(&nodes[0], &["prophet", "remove", &names[2]]);
    assert!(voters(&nodes[1]).keys().eq(names[..2].iter()), "{:?}", voters(&nodes[1]));

    // One of the two leads. After a removal one member is left, which stays.
    let number = voters(&nodes[0])[&names[0]].to_string();
    done(&nodes[1], &["prophet", "remove", &number]);
    nodes[0].wait_for_log("removed from Prophet");
    refused(&nodes[0], &names[1], 1, "it would lose its quorum");
    within("its store goes on", || nodes[0].writes("k", "w"));

    nodes.push(dead.start());
    nodes[2].wait_for_log("removed from Prophet");
    nodes[2].wait_until_ready();
    let removed = nodes.remove(0).stop();
    let mut node = removed.start();
    node.wait_until_ready();
    within("it is read", || node.reads("k", "w"));
    assert_eq!(voters(&node).len(), 1);
}

/// All were down, and the first node has lost its disk and starts long before the others.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn a_second_cluster_ends_and_its_founder_returns_to_the_first() {
    let folder = Folder::new();
    let nodes = three(&folder);
    let before = voters(&nodes[0]);
    let mut plans: Vec<Plan> = nodes.into_iter().map(Node::kill).collect();
    let first = plans.remove(0);
    fs::remove_dir_all(first.data()).unwrap();
    let mut founder = first.start();
    founder.wait_until_ready();
    within("the founder serves an empty cluster", || founder.has_nothing_at("k"));

    let mut nodes: Vec<Node> = plans.iter().map(Plan::start).collect();
    let stderr = founder.ends_with(1);
    assert!(stderr.contains("holds a second cluster"), "{stderr}");
    let stderr = first.start_expecting_failure();
    assert!(stderr.contains("holds a second cluster"), "a supervisor does not bring it back: {stderr}");
    nodes.iter_mut().for_each(Node::wait_until_ready);
    within("the key is there", || nodes[0].reads("k", "v"));

    // Its `founding-wait` is far too short for the cluster to call, but its configuration says that a cluster exists.
    fs::remove_dir_all(first.data()).unwrap();
    let join = "join = \"\"\n";
    let config = first.config.replace(join, &format!("{join}initial-cluster-state = \"existing\"\n"));
    let mut returned = Plan { config, ..first }.start();
    returned.wait_until_ready();
    within("the founder reads it too", || returned.reads("k", "v"));
    within("it votes again", || voters(&nodes[0]).len() == 3);
    let name = &returned.plan.host;
    assert!(voters(&nodes[0])[name] > before[name], "as another replica");
}

/// A load balancer that took these two out of service would make a partial fault a full one.
#[test]
fn nodes_are_ready_while_prophet_has_no_majority() {
    let folder = Folder::new();
    let mut members = three(&folder);
    let hosts: Vec<&str> = members.iter().map(|member| &*member.plan.host).collect();
    let plan = Plan::store(&folder.0, &next_host(), &hosts);
    let mut store = Plan { config: format!("{HEARTBEATS}{}", plan.config), ..plan }.start();
    store.wait_until_ready();
    // The shard keeps two of its voters, on the nodes that are left.
    done(&members[0], &["drain", &members[2].plan.host]);
    members.drain(1..).for_each(|member| drop(member.kill()));
    within("the shard has a leader", || members[0].writes("k", "w") && store.reads("k", "w"));
    for node in [&members[0], &store] {
        within("it misses Prophet", || {
            // Each answer must have status 200.
            let ready = asked(node, "/ready?verbose");
            let checks = ready["checks"].as_array().unwrap();
            checks.iter().any(|check| check["name"] == "prophet" && check["ok"] == false)
        });
    }
}

/// The same node, with the first host of each pair replaced by the second.
pub fn moved(plan: Plan, hosts: &[(String, String)]) -> Plan {
    hosts.iter().fold(plan, |plan, (from, to)| {
        let config = plan.config.replace(&format!("\"{from}:"), &format!("\"{to}:"));
        let config = config.replace(&format!("//{from}:"), &format!("//{to}:"));
        let host = if plan.host == *from { to.clone() } else { plan.host };
        Plan { host, config, ..plan }
    })
}

/// Seen to fail when a follower does not tell the leader of a member that calls it.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn all_members_move_at_once() {
    let folder = Folder::new();
    let plans: Vec<Plan> = three(&folder).into_iter().map(Node::stop).collect();
    let hosts: Vec<_> = plans.iter().map(|plan| (plan.host.clone(), next_host())).collect();
    let mut nodes: Vec<Node> = plans.into_iter().map(|plan| moved(plan, &hosts).start()).collect();
    nodes.iter_mut().for_each(Node::wait_until_ready);
    for node in &nodes {
        within("the key is there", || node.reads("k", "v"));
    }
    let knows = |host: &str| asked(&nodes[0], "/prophet").to_string().contains(&format!("{host}:2380"));
    within("their addresses are written down", || hosts.iter().all(|(old, new)| knows(new) && !knows(old)));
}
