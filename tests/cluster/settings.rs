//! Settings of the cluster: the founder's file gives the first values, `ctl config set` changes them, and a different
//! value in another node's file only causes a warning.

use crate::support::{Folder, Node, Plan, asked, ctl, done, next_host, within};

const HEARTBEATS: &str =
    "replication.shard-heartbeat-duration = \"200ms\"\nreplication.store-heartbeat-duration = \"200ms\"\n";

/// The same node with this `max-replicas` in its file.
fn with_replicas(plan: Plan, replicas: usize) -> Plan {
    let config = format!("{HEARTBEATS}{}\n[prophet.replication]\nmax-replicas = {replicas}\n", plan.config);
    Plan { config, ..plan }
}

fn ready(plan: &Plan) -> Node {
    let mut node = plan.start();
    node.wait_until_ready();
    node
}

fn replicas(node: &Node) -> usize {
    asked(node, "/shards")["shards"][0]["replicas"].as_array().map_or(0, Vec::len)
}

fn value(node: &Node, key: &str) -> String {
    let shown = asked(node, "/config")["settings"].as_array().unwrap().clone();
    let found = shown.iter().find(|setting| setting["key"] == key);
    found.unwrap_or_else(|| panic!("{key}: {shown:?}"))["value"].as_str().unwrap().to_owned()
}

#[test]
fn settings_belong_to_the_cluster_whatever_a_file_says() {
    let folder = Folder::new();
    let founder = Plan::member(&folder.0, &next_host(), "", "");
    let other =
        Plan { arguments: vec!["--shard-capacity=1000"], ..Plan::store(&folder.0, &next_host(), &[&founder.host]) };
    let first = ready(&with_replicas(founder.clone(), 2));
    let mut second = ready(&with_replicas(other, 1));
    second.wait_for_log(
        "max-replicas = 1 in this node's configuration has no effect: the cluster has 2. To change it for all nodes: \
         matrixkv ctl config set max-replicas 1",
    );
    second.wait_for_log("shard-capacity = \"1000B\" in this node's configuration has no effect");
    within("the shard has the founder's two replicas", || replicas(&first) == 2);

    // Prophet's leader restarts with another value in its file.
    first.stop();
    let mut first = ready(&with_replicas(founder, 1));
    first.wait_for_log("max-replicas = 1 in this node's configuration has no effect: the cluster has 2");
    within("the other node has connected again", || second.request("GET", "/config", b"").status == 200);
    assert_eq!((replicas(&first), value(&second, "max-replicas")), (2, "2".to_owned()));

    done(&second, &["config", "set", "max-replicas", "1"]);
    within("one replica goes", || replicas(&first) == 1);
    done(&second, &["config", "set", "max-container-down-time", "10s"]);
    let shown = done(&first, &["config", "show"]);
    assert!(shown.contains("max-container-down-time") && shown.contains("\"10s\""), "{shown}");
    let warnings = second.log().matches("has no effect").count();
    assert_eq!(warnings, 2, "one for each setting: {}", second.log());
    second.stop();
    first.stop();
}

#[test]
fn an_invalid_setting_is_refused_with_the_valid_choices() {
    let folder = Folder::new();
    let node = ready(&with_replicas(Plan::member(&folder.0, &next_host(), "", ""), 1));
    let before = asked(&node, "/config");
    for (key, value, why) in [
        ("max-replicas", "10", "max-replicas = 10: expected a number from 1 to 9"),
        ("max-replica", "1", "not a cluster setting; valid settings are max-replicas, location-labels"),
        ("tick-interval", "1s", "raft.tick-interval belongs to each node"),
    ] {
        let (code, _, error) = ctl(&node, &["config", "set", key, value]);
        assert!(code == 1 && error.contains(why), "{code}: {error}");
    }
    for body in ["", "[]", "{\"key\":\"max-replicas\"}", "{\"key\":\"max-replicas\",\"value\":1}"] {
        let answer = node.request("POST", "/config", body.as_bytes());
        assert!(answer.status == 400 && answer.body.contains("invalid request body"), "{body}: {answer:?}");
    }
    assert_eq!(node.request("PUT", "/config", b"{}").status, 405);
    assert_eq!(asked(&node, "/config"), before);
    node.stop();
}
