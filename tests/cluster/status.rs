//! `ctl status`: whether the cluster is healthy, what is wrong, and what to do.

use std::{fs, thread};

use serde_json::json;

use crate::{
    members::{three, three_with_heartbeats},
    stores::{HEARTBEATS, cluster_that_heartbeats, id, shard_at, store_of, voters},
    support::{Folder, Node, Plan, asked, ctl, done, signal, within},
    transactions::{set, txn},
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

/// Whether the only replica of the shard at `start` is on `store`. Otherwise it asks for a step towards that.
fn place(node: &Node, start: &str, store: u64) -> bool {
    let shard = shard_at(node, start);
    let (voters, shard) = (voters(&shard), id(&shard).to_string());
    let Some(other) = voters.iter().find(|voter| **voter != store) else { return true };
    let (command, store) = if voters.contains(&store) { ("remove-replica", *other) } else { ("add-replica", store) };
    ctl(node, &[command, &shard, &store.to_string()]);
    false
}

/// The coordinator has locked one key, and has sent the commit to a frozen node. A dead node would refuse the
/// connection, which proves that nothing is committed, and the key would be released at once.
#[test]
#[ignore = "waits until a hold is five seconds old: run by `just soak`"]
fn status_names_locks_that_last_too_long() {
    let folder = Folder::new();
    let nodes = cluster_that_heartbeats(&format!("{HEARTBEATS}limits.request-deadline = \"2m\"\n"), &folder, 2, 1);
    let (own, other) = (store_of(&nodes[0]), store_of(&nodes[1]));
    done(&nodes[0], &["split", "m"]);
    for (start, store) in [("", other), ("m", own)] {
        within("each store has one shard", || place(&nodes[0], start, store));
    }
    let locked = id(&shard_at(&nodes[0], "m"));
    within("all is well", || reports(&nodes[0], 0, &["The cluster is healthy"]));

    // A store that has not answered lately would get a ping before the commit, and then no commit.
    assert_eq!(nodes[0].set("a", "0").status, 200);
    signal("-STOP", nodes[1].pid());
    thread::scope(|scope| {
        let waiting = scope.spawn(|| txn(&nodes[0], "", &json!({ "then": [set("a", "1"), set("z", "1")] })));
        let line =
            format!("transactions have locked keys of shard-{locked} for too long; store-{own} began the oldest");
        within("the hold is named", || reports(&nodes[0], 5, &[&line, "the keys are released when"]));
        signal("-CONT", nodes[1].pid());
        assert_eq!(waiting.join().unwrap()["branch"], "then");
        within("all is well again", || reports(&nodes[0], 0, &["The cluster is healthy"]));
    });
}

#[test]
fn settled_waits_for_the_replicas_that_the_cluster_wants() {
    let folder = Folder::new();
    let nodes = three(&folder);
    let settled = |more: &[&str]| ctl(&nodes[0], &[&["settled", "--calm", "0", "--wait", "0"], more].concat()).0;
    done(&nodes[0], &["config", "set", "max-replicas", "5"]);
    within("three stores have three replicas", || settled(&[]) == 0);
    assert_eq!(settled(&["--replicas", "5"]), 1);
    done(&nodes[0], &["config", "set", "max-replicas", "2"]);
    within("two replicas are enough", || settled(&[]) == 0);
    assert_eq!(settled(&["--replicas", "3"]), 1);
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

/// Heartbeats and down-times are the default ones, so neither can show the loss in time.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn disks_are_replaced_as_fast_as_the_status_allows() {
    let folder = Folder::new();
    let mut nodes = three_with_heartbeats(&folder, "");
    let can_stop = |asked: &Node, name: &str| ctl(asked, &["status", "--can-stop", name]).0;
    assert_eq!(can_stop(&nodes[0], "no-such-node"), 4);
    for turn in [2, 1] {
        within("the node may go", || can_stop(&nodes[0], &nodes[turn].plan.host) == 0);
        let plan = nodes.remove(turn).kill();
        assert_eq!(can_stop(&nodes[0], &nodes[1].plan.host), 5);
        // No node may stop during the election that follows the death of a leader.
        within("the dead node is not needed", || can_stop(&nodes[0], &plan.host) == 0);
        assert!(reports(&nodes[0], 5, &[&plan.host]));
        fs::remove_dir_all(plan.data()).unwrap();
        nodes.insert(turn, plan.start());
    }
    within("the key is there", || nodes[0].reads("k", "v"));
    within("all is well", || reports(&nodes[0], 0, &["The cluster is healthy (stores in use: 3, "]));
    assert!(!ctl(&nodes[0], &["status"]).1.contains("does not answer"), "the old stores are retired");
}

#[test]
fn a_node_at_a_wrong_address_is_named_and_not_ready_alone() {
    let folder = Folder::new();
    let mut nodes = three(&folder);
    let plan = nodes.pop().unwrap().stop();
    let wrong = plan.address_at(20009);
    let mut deaf = Plan { config: format!("addr-advertise-raft = {wrong:?}\n{}", plan.config), ..plan }.start();
    deaf.wait_until_ready();
    within("the address is named", || reports(&nodes[0], 5, &["cannot reach", &wrong, "fewer than 3 replicas"]));
    assert_eq!(ctl(&nodes[0], &["status", "--can-stop", &nodes[1].plan.host]).0, 5);
    assert_eq!(ctl(&nodes[0], &["settled", "--calm", "0", "--wait", "0"]).0, 1);

    nodes.into_iter().for_each(|node| drop(node.kill()));
    within("a node that serves nothing is not ready", || deaf.request("GET", "/ready", b"").status == 503);
}
