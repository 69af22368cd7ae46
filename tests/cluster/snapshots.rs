//! Data folders come back from snapshots of their volumes, one by one or all together, as `docs/snapshots.md` describes.

use std::fs;

use crate::{
    disasters::{copy, restore, start_all},
    drills::{all_write, copies, stop_all, stopped_cluster, with_key},
    members::{three, voters},
    support::{Folder, Node, Plan, ctl, done, signal, within},
};

fn snapshot(node: &Node) {
    signal("-STOP", node.pid());
    copy(&node.plan.data(), &node.plan.folder.join("snapshot"));
    signal("-CONT", node.pid());
}

fn put_back(plan: Plan) -> Plan {
    fs::remove_dir_all(plan.data()).unwrap();
    copy(&plan.folder.join("snapshot"), &plan.data());
    plan
}

fn restored(plan: Plan) -> Plan {
    with_key(plan, "restored = \"monday\"")
}

fn wait_until_healthy(node: &Node) {
    within("the cluster is healthy", || ctl(node, &["status"]).0 == 0 && voters(node).len() == 3);
}

/// Three members that have saved each other's addresses.
fn acquainted(folder: &Folder) -> Vec<Node> {
    let nodes = three(folder);
    nodes.iter().for_each(wait_until_healthy);
    let nodes = start_all(&Vec::from_iter(nodes.into_iter().map(Node::stop)));
    all_write(&nodes, "warm");
    nodes
}

/// Before its snapshot each node writes and reads a key with its own name. All are then killed, and get the snapshots.
fn skewed(nodes: Vec<Node>) -> Vec<Plan> {
    for node in &nodes {
        for _ in 0..5 {
            within("it has the key", || node.writes(&node.plan.host, "v") && node.reads(&node.plan.host, "v"));
        }
        snapshot(node);
    }
    within("it is written", || nodes[0].writes("later", "v"));
    nodes.into_iter().map(Node::kill).map(put_back).collect()
}

#[test]
fn a_cluster_comes_back_from_skewed_snapshots() {
    let folder = Folder::new();
    let plans: Vec<_> = skewed(three(&folder)).into_iter().map(restored).collect();
    let mut nodes = vec![plans[0].start(), plans[1].start()];
    let awaited = format!("no answer from {}", plans[2].host);
    nodes[0].wait_for_log(&awaited);
    assert!(nodes[0].request("GET", "/ready", b"").body.contains(&awaited));
    nodes.push(plans[2].start());
    done(&nodes[0], &["restored"]);
    wait_until_healthy(&nodes[0]);
    all_write(&nodes, "new");

    // The key stays in the files. The oldest snapshot, which knows nothing against the others, comes back once more.
    let log = put_back(nodes.remove(0).kill()).start_expecting_failure();
    assert!(log.contains("was used without this data folder") && log.contains("is an old copy"), "{log}");
    stop_all(nodes);
    for node in &start_all(&plans[1..]) {
        within("the latest log has gone on", || node.reads(&plans[2].host, "v") && node.has_nothing_at("later"));
        within("the new write is there", || node.reads("new", &plans[2].host));
        assert!(node.log().contains("this name is used"));
        let (code, _, why) = ctl(node, &["restored"]);
        assert!(code == 1 && why.contains("has restored nothing"), "{code}: {why}");
    }
}

#[test]
#[ignore = "long: run by `just soak`"]
fn one_snapshot_goes_on_only_when_its_loss_is_accepted() {
    let folder = Folder::new();
    let plans = skewed(three(&folder));
    let mut node = restored(plans[0].clone()).start();
    node.wait_for_log("no answer from");
    assert!(ctl(&node, &["status"]).1.contains("ctl restored --without"));
    let (code, out, _) = ctl(&node, &["restored", "--without", &plans[1].host, "--without", &plans[2].host]);
    assert!(code != 0 && out.contains("the keys from the first to the last may lack writes"), "{code}: {out}");
    done(&node, &["restored", "--accept-loss"]);
    done(&node, &["restored", "--accept-loss", "--without", &plans[1].host]);
    within("it serves", || node.reads(&plans[0].host, "v"));
}

#[test]
#[ignore = "long: run by `just soak`"]
fn snapshots_come_back_at_other_addresses_beside_their_originals() {
    let folder = Folder::new();
    let plans = stopped_cluster(&folder);
    let copies: Vec<_> = copies(&folder, &plans).into_iter().map(restored).collect();
    let originals = start_all(&plans);
    let drill = start_all(&copies);
    done(&drill[3], &["restored"]);
    wait_until_healthy(&drill[0]);
    all_write(&drill, "drill");
    within("the two are apart", || drill[3].reads("k", "v") && originals[3].has_nothing_at("drill"));
}

#[test]
#[ignore = "long: run by `just soak`"]
fn without_the_key_the_newest_snapshot_does_not_join_the_older_ones() {
    let folder = Folder::new();
    let plans = skewed(acquainted(&folder));
    let mut nodes: Vec<_> = plans[..2].iter().map(Plan::start).collect();
    // A save between the snapshots lets admission notice them first.
    let has_noticed = |nodes: &[Node]| nodes.iter().any(|node| node.log().contains("restored = NAME"));
    within("the older ones go on", || has_noticed(&nodes) || ctl(&nodes[1], &["set", "new", "v"]).0 == 0);
    nodes.push(plans[2].start());
    within("a node exits, and names the key", || has_noticed(&nodes));
    assert!(nodes.iter_mut().any(Node::is_running));
}

#[test]
#[ignore = "long: run by `just soak`"]
fn a_copy_that_has_run_elsewhere_ends_no_sound_node() {
    let folder = Folder::new();
    let plans: Vec<_> = acquainted(&folder).into_iter().map(Node::stop).collect();
    let copies = copies(&folder, &plans);
    let drill = start_all(&copies);
    drill.iter().for_each(wait_until_healthy);
    stop_all(drill);
    let mut nodes = start_all(&plans);
    nodes.iter().for_each(wait_until_healthy);
    restore(&nodes.pop().unwrap().kill(), &copies[2].data());
    let _copy = plans[2].start();
    within("the status names the copy", || ctl(&nodes[0], &["status"]).1.contains("is of another history"));
    all_write(&nodes, "new");
}

#[test]
#[ignore = "long: run by `just soak`"]
fn copies_from_before_two_restarts_are_told() {
    let folder = Folder::new();
    let mut nodes = acquainted(&folder);
    let witness = nodes.remove(0);
    nodes.iter().for_each(snapshot);
    for _ in 0..2 {
        nodes = start_all(&Vec::from_iter(nodes.into_iter().map(Node::stop)));
        wait_until_healthy(&witness);
    }
    let plans: Vec<_> = nodes.into_iter().map(Node::kill).map(put_back).collect();
    for mut copy in Vec::from_iter(plans.iter().map(Plan::start)) {
        assert!(copy.ends_with(1).contains("is an old copy"));
    }
}

#[test]
#[ignore = "long: run by `just soak`"]
fn a_quiet_cluster_remembers_a_single_write() {
    let folder = Folder::new();
    let nodes = acquainted(&folder);
    snapshot(&nodes[2]);
    within("it has a write", || nodes[2].writes("k", "w") && nodes[2].reads("k", "w"));
    wait_until_healthy(&nodes[1]);
    let plans: Vec<_> = nodes.into_iter().map(Node::stop).collect();
    let _witness = plans[1].start();
    assert!(put_back(plans[2].clone()).start_expecting_failure().contains("is an old copy"));
}

#[test]
#[ignore = "long: run by `just soak`"]
fn a_hasty_recovery_is_undone() {
    let folder = Folder::new();
    let mut nodes = acquainted(&folder);
    let survivor = nodes.remove(0).stop();
    within("it is written", || nodes[0].writes("k", "last"));
    let lost: Vec<_> = nodes.into_iter().map(Node::kill).collect();
    let survivor = survivor.start();
    within("it goes on alone", || ctl(&survivor, &["recover", &lost[0].host, &lost[1].host, "--yes"]).0 == 0);
    let key = "disown-incarnation = 3";
    assert!(lost.iter().all(|plan| plan.start_expecting_failure().contains(key)));
    survivor.stop();
    assert!(with_key(lost[0].clone(), "disown-incarnation = 2").start_expecting_failure().contains(key));
    let nodes = start_all(&Vec::from_iter(lost.into_iter().map(|plan| with_key(plan, key))));
    within("the last write is back", || nodes[0].reads("k", "last"));
}

#[test]
#[ignore = "long: run by `just soak`"]
fn a_member_whose_volume_is_mounted_late_votes_again() {
    let folder = Folder::new();
    let mut nodes = three(&folder);
    // Otherwise its store might be replaced too, and its node would exit.
    for limit in ["resource-schedule-limit", "replica-schedule-limit"] {
        done(&nodes[0], &["config", "set", limit, "0"]);
    }
    let plan = nodes.pop().unwrap().stop();
    let id = || voters(&nodes[0]).get(&plan.host).copied();
    let first = id();
    fs::rename(plan.data(), plan.folder.join("snapshot")).unwrap();
    let unmounted = plan.start();
    within("the empty folder votes", || id() > first);
    let second = id();
    let mounted = start_all(&[put_back(unmounted.stop())]);
    within("it is strictly ready", || mounted[0].request("GET", "/ready?strict=true", b"").status == 200);
    assert!(id() > second, "it votes by then, under a new id");
}
