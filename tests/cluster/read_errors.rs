//! The disks of real nodes fail reads with `EIO`, as shared storage does to all nodes at once.

use std::{fs, path::PathBuf, process::Command};

use crate::{
    damage::{SMALL_JOURNAL, fill, is_healthy, key, value},
    members::three_with,
    support::{Folder, Node, Plan, ctl, within},
};

/// Their places fill more pages than a start reads.
const KEYS: usize = 600;

/// Three stopped nodes with flushed keys, which will start with `tests/support/read_errors.c`.
fn stopped_cluster(folder: &Folder) -> Vec<Plan> {
    let (library, source) =
        (folder.0.join("errors.so"), concat!(env!("CARGO_MANIFEST_DIR"), "/tests/support/read_errors.c"));
    assert!(Command::new("cc").args(["-shared", "-fPIC", source, "-o"]).arg(&library).status().unwrap().success());
    let nodes = three_with(folder, SMALL_JOURNAL);
    fill(&nodes[0], KEYS);
    nodes.iter().for_each(wait_for_contacts);
    within("all nodes have flushed", || ctl(&nodes[0], &["verify"]).0 == 0);
    let preloaded = |plan: Plan| {
        fs::create_dir(orders(&plan)).unwrap();
        let variable = |name: &str, path: &PathBuf| &*format!("{name}={}", path.display()).leak();
        Plan {
            launcher: vec!["env", variable("LD_PRELOAD", &library), variable("READ_ERRORS", &orders(&plan))],
            ..plan
        }
    };
    nodes.into_iter().map(Node::kill).map(preloaded).collect()
}

/// Waits until the node has saved the addresses of three stores.
pub fn wait_for_contacts(node: &Node) {
    within("the node knows its peers", || {
        fs::read_to_string(node.plan.data().join("store.peers")).is_ok_and(|text| text.matches(":20002").count() == 3)
    });
}

fn orders(plan: &Plan) -> PathBuf {
    plan.folder.join("errors")
}

fn fail(plan: &Plan, file: &str) {
    fs::write(orders(plan).join(file), "").unwrap();
}

fn has_file(node: &Node, name: &str) -> bool {
    node.plan.data().join(name).exists()
}

fn has_all_keys(node: &Node) -> bool {
    (0..KEYS).all(|number| node.reads(&key(number), &value(number)))
}

#[test]
#[ignore = "long: run by `.ci/run`"]
fn read_errors_at_a_start_cost_no_files_that_the_cluster_needs() {
    let folder = Folder::new();
    let plans = stopped_cluster(&folder);
    plans[..2].iter().for_each(|plan| fail(plan, "store.journal"));
    fail(&plans[2], "store.redb.once");
    let mut nodes: Vec<_> = plans.iter().map(Plan::start).collect();
    within("both have asked the others in vain", || {
        assert!(nodes.iter().all(|node| !node.log().contains("returns as a new store")), "files were set aside");
        nodes[..2].iter().all(|node| node.log().contains("keeps the files that it cannot read"))
    });
    // It waits for its disk, and still obeys a signal.
    within("it tries anew", || nodes[1].log().matches("this node tries again").count() > 4);
    let second = nodes.remove(1).stop();
    plans[..2].iter().for_each(|plan| fs::remove_file(orders(plan).join("store.journal")).unwrap());
    nodes.push(second.start());
    nodes.iter_mut().for_each(Node::wait_until_ready);
    within("the cluster is healthy", || is_healthy(&nodes[0]));
    assert!(nodes.iter().all(|node| has_all_keys(node) && !has_file(node, "damaged-1.txt")));
}

#[test]
#[ignore = "long: run by `.ci/run`"]
fn a_node_whose_files_stay_unreadable_is_refilled_beside_a_majority() {
    let folder = Folder::new();
    let plans = stopped_cluster(&folder);
    fail(&plans[0], "store.journal");
    let mut nodes: Vec<_> = plans.iter().map(Plan::start).collect();
    // The order fails the reads of the new journal too.
    nodes[0].wait_for_log("returns as a new store");
    fs::remove_file(orders(&plans[0]).join("store.journal")).unwrap();
    assert!(nodes[0].log().matches("this node tries again").count() >= 4, "{}", nodes[0].log());
    nodes[0].wait_for_log("the damaged files that were set aside are removed");
    assert!(is_healthy(&nodes[0]) && has_all_keys(&nodes[0]));
}

#[test]
#[ignore = "long: run by `.ci/run`"]
fn one_read_error_on_each_running_node_leaves_no_mark() {
    let folder = Folder::new();
    let mut nodes: Vec<_> = stopped_cluster(&folder).iter().map(Plan::start).collect();
    nodes.iter_mut().for_each(Node::wait_until_ready);
    within("the cluster is healthy", || is_healthy(&nodes[0]));
    nodes.iter().for_each(|node| fail(&node.plan, "store.redb.once"));
    // The scrubs read pages that no start needs.
    nodes[0].request("POST", "/verify", b"{}");
    within("each has met its error", || nodes.iter().all(|node| !orders(&node.plan).join("store.redb.once").exists()));
    // A node with all pages in its cache meets it in the check of its blocks instead, and only rewrites the file.
    within("a node has marked its folder", || nodes.iter().any(|node| node.log().contains("this node starts again")));
    within("no mark is left", || nodes.iter().all(|node| !has_file(node, "store.damaged")));
    nodes.iter_mut().for_each(Node::wait_until_ready);
    within("the cluster is healthy, and scrubs run", || is_healthy(&nodes[0]) && ctl(&nodes[0], &["verify"]).0 == 0);
    assert!(nodes.iter().all(|node| has_all_keys(node) && !node.log().contains("returns as a new store")));
}

#[test]
#[ignore = "long: run by `.ci/run`"]
fn an_unreadable_value_is_neither_lost_nor_verified() {
    let folder = Folder::new();
    let mut nodes: Vec<_> = stopped_cluster(&folder).iter().map(Plan::start).collect();
    nodes.iter_mut().for_each(Node::wait_until_ready);
    within("the cluster is healthy", || is_healthy(&nodes[0]));
    nodes.iter().for_each(|node| fail(&node.plan, "store.values"));
    let (code, printed, _) = ctl(&nodes[0], &["verify", "--delete-lost"]);
    assert!(code != 0 && !printed.contains("deleting"), "{printed}");
    nodes.iter().for_each(|node| fs::remove_file(orders(&node.plan).join("store.values")).unwrap());
    within("all values are read again", || ctl(&nodes[0], &["verify"]).0 == 0);
    assert!(nodes.iter().all(has_all_keys));

    fail(&nodes[2].plan, "store.values");
    assert_ne!(ctl(&nodes[0], &["verify"]).0, 0, "a value that is written again is not readable yet");
}
