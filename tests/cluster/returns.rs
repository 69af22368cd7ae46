//! Nodes return after an outage in an unlucky order: as old copies, after they were given up, or with empty folders.

use std::fs;

use crate::{
    disasters::{copy, restore, start_all},
    members::three,
    support::{Folder, Node, Plan, ctl, next_host, signal, single, within},
};

/// The node that knows better is frozen while the copy starts, and has missed the last write.
#[test]
fn an_old_copy_that_starts_first_is_refused_for_good() {
    let folder = Folder::new();
    let [first, behind, last]: [Node; 3] = three(&folder).try_into().ok().unwrap();
    let (plan, snapshot) = (last.stop(), folder.0.join("snapshot"));
    copy(&plan.data(), &snapshot);
    let last = start_all(std::slice::from_ref(&plan)).remove(0);
    within("all have heard of its new incarnation", || ctl(&behind, &["status"]).0 == 0);
    signal("-STOP", behind.pid());
    within("the other two write", || first.writes("k", "acknowledged"));
    let (first, plan) = (first.kill(), last.kill());
    restore(&plan, &snapshot);
    let mut old = plan.start();
    old.wait_for_log("Prophet does not answer");
    signal("-CONT", behind.pid());
    let log = old.ends_with(1);
    assert!(log.contains("is an old copy"), "{log}");

    let behind = behind.kill();
    let log = plan.start_expecting_failure();
    assert!(log.contains("is an old copy"), "no other node runs, and the folder remembers: {log}");
    let nodes = start_all(&[behind, first]);
    within("the write is there", || nodes[0].reads("k", "acknowledged"));
}

#[test]
#[ignore = "long: run by `.ci/run`"]
fn a_founder_that_was_given_up_stays_out_and_is_told_to_join() {
    let folder = Folder::new();
    let mut nodes = three(&folder);
    let survivor = nodes.pop().unwrap();
    let lost: Vec<Plan> = nodes.into_iter().map(Node::kill).collect();
    within("it goes on alone", || ctl(&survivor, &["recover", &lost[0].host, &lost[1].host, "--yes"]).0 == 0);
    let refused = |plan: &Plan| {
        let log = plan.start_expecting_failure();
        assert!(log.contains("gave up as lost"), "{log}");
        log
    };
    assert!(refused(&lost[0]).contains("name a running member of its cluster in `join`"));
    assert!(!refused(&lost[1]).contains("`join`"), "it has one");
    survivor.kill();
    lost.iter().for_each(|plan| drop(refused(plan)));
}

#[test]
#[ignore = "long: run by `.ci/run`"]
fn a_second_cluster_ends_although_a_new_store_has_joined_it() {
    let folder = Folder::new();
    let plans: Vec<Plan> = three(&folder).into_iter().map(Node::kill).collect();
    fs::remove_dir_all(plans[0].data()).unwrap();
    let mut second = start_all(&[plans[0].clone(), Plan::store(&folder.0, &next_host(), &[&plans[0].host])]);
    let original: Vec<Node> = plans[1..].iter().map(Plan::start).collect();
    let log = second[0].ends_with(1);
    assert!(log.contains("holds a second cluster"), "{log}");
    original.iter().for_each(|node| within("the key is there", || ctl(node, &["get", "k"]).0 == 0));
}

/// The stranger has no leader, and calls the addresses of its `join` again and again.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn a_member_of_another_cluster_whose_join_is_wrong_ends_nothing() {
    let folder = Folder::new();
    let mut node = single(&folder, "");
    let plans: Vec<Plan> = three(&folder).into_iter().map(Node::kill).collect();
    let join = |host: &str| format!("join = \"http://{host}:2380\"");
    let config = plans[1].config.replace(&join(&plans[0].host), &join(&node.plan.host));
    let _stranger = Plan { config, ..plans[1].clone() }.start();
    // Between two refusals the node has overheard a call.
    within("it is refused twice", || {
        assert!(node.is_running(), "{}", node.log());
        node.log().matches("a connection was refused").count() >= 2
    });
    within("it still writes", || node.writes("k", "v"));
}
