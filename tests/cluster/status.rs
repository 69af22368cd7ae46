//! `ctl status`: whether the cluster is healthy, what is wrong, and what to do.

use std::fs;

use crate::{
    members::three,
    support::{Folder, Node, asked, ctl, within},
};

/// `ctl status` ends with `code`, and names all of `parts`.
fn reports(node: &Node, code: i32, parts: &[&str]) -> bool {
    let (found, output, _) = ctl(node, &["status"]);
    found == code && parts.iter().all(|part| output.contains(part))
}

#[test]
fn status_names_the_cause_and_the_remedy() {
    let folder = Folder::new();
    let mut nodes = three(&folder);
    let names: Vec<String> = nodes.iter().map(|node| node.plan.host.clone()).collect();
    within("all is well", || reports(&nodes[0], 0, &["The cluster is healthy (stores in use: 3, "]));

    let second = nodes.pop().unwrap().kill();
    let silent = format!("{}, a member of Prophet, does not answer", names[2]);
    let parts = ["have fewer than 3 replicas in service", &names[2], &silent, "start it again"];
    within("the lost node is named", || reports(&nodes[0], 5, &parts));

    let first = nodes.pop().unwrap().kill();
    let prophet = "Prophet does not answer: 2 of its 3 members do not answer: ";
    let parts = ["can be neither read nor written", prophet, &names[1], &names[2], "start these nodes again"];
    within("the lost majority is named", || reports(&nodes[0], 5, &parts));
    let (code, output, _) = ctl(&nodes[0], &["status", "--output", "json"]);
    let output: serde_json::Value = serde_json::from_str(&output).unwrap();
    assert_eq!((code, &output["healthy"], &output["problems"][0]["severity"]), (5, &false.into(), &"outage".into()));

    nodes.extend([first.start(), second.start()]);
    within("all is well again", || reports(&nodes[0], 0, &["The cluster is healthy (stores in use: 3, "]));
    nodes.into_iter().for_each(|node| drop(node.stop()));
}

/// Its old store is still known, at the same address. Seen to end the node when it calls itself.
#[test]
fn a_node_that_came_back_empty_can_be_asked() {
    let folder = Folder::new();
    let mut nodes = three(&folder);
    let plan = nodes.pop().unwrap().kill();
    fs::remove_dir_all(plan.data()).unwrap();
    let mut returned = plan.start();
    returned.wait_until_ready();
    within("it knows both of its stores", || asked(&returned, "/stores")["stores"].as_array().unwrap().len() == 4);
    nodes.into_iter().for_each(|node| drop(node.kill()));
    within("the lost majority is named", || reports(&returned, 5, &["Prophet does not answer"]));
    assert!(returned.is_running(), "{}", returned.log());
}
