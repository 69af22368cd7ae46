//! Commands of administrators: `ctl` waits until each is done, or it is refused with the reason and without a change.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::{
    stores::{
        SELDOM, cluster, cluster_that_heartbeats, id, keep_replicas_in_place, leader, replicas, shard_at, shards,
        state, store, store_of, voters,
    },
    support::{Folder, Node, asked, ctl, done, within},
};

/// The state that no refused command may change: replicas, leaders, and decisions about stores.
fn decided(node: &Node) -> Value {
    let shards: Vec<_> = shards(node)
        .iter()
        .map(|shard| {
            let members: Vec<_> =
                replicas(shard).map(|r| json!([r["replica-id"], r["store-id"], r["learner"]])).collect();
            json!([shard["shard-id"], shard["range"], shard["epoch"], members])
        })
        .collect();
    let stores = asked(node, "/stores")["stores"].as_array().unwrap().clone();
    let states: Vec<_> = stores.iter().map(|store| json!([store["store-id"], store["state"]])).collect();
    // Prophet may begin others by itself meanwhile, to balance leaders.
    let operators = asked(node, "/operators");
    let all = ["running", "recent"].into_iter().flat_map(|list| operators[list].as_array().unwrap());
    let asked_for = all.filter(|operator| operator["kind"] == "admin").count();
    json!({ "shards": shards, "stores": states, "operators": asked_for })
}

/// `ctl` exits with `code`, prints `why`, and changes nothing.
fn refused(node: &Node, arguments: &[&str], code: i32, why: &str) {
    let before = decided(node);
    let (found, out, error) = ctl(node, arguments);
    assert_eq!(found, code, "{arguments:?}: {out}{error}");
    assert!(error.contains(why), "{arguments:?}: {error:?} does not say {why:?}");
    assert_eq!(decided(node), before, "{arguments:?}");
}

fn refused_post(node: &Node, path: &str, body: &str, status: u16, why: &str) {
    let before = decided(node);
    let answer = node.request("POST", path, body.as_bytes());
    assert_eq!(answer.status, status, "{path} {body}: {answer:?}");
    let parsed: Value = serde_json::from_str(&answer.body).unwrap();
    let error = parsed["error"].as_str().unwrap_or_default();
    assert!(error.contains(why), "{path} {body}: {error:?} does not say {why:?}");
    assert_eq!(decided(node), before, "{path} {body}");
}

#[test]
#[ignore = "long: run by `.ci/run`"]
fn ctl_waits_until_each_command_has_taken_effect() {
    let folder = Folder::new();
    let nodes = cluster(&folder, 4, 3);
    let node = &nodes[1];
    for key in ["a", "m", "z"] {
        within("it is written", || node.writes(key, key));
    }
    keep_replicas_in_place(node);
    done(node, &["split", "m"]);
    let [left, right] = ["", "m"].map(|start| shard_at(node, start));
    assert_eq!((&left["range"]["end"], &right["range"]["end"]), (&json!("m"), &json!("")));
    assert!(["a", "m", "z"].iter().all(|key| node.reads(key, key)));

    let shard = id(&right).to_string();
    let follows = voters(&right).into_iter().find(|store| Some(*store) != leader(&right)).unwrap().to_string();
    done(node, &["transfer-leader", &shard, &follows]);
    // The command is idempotent.
    done(node, &["transfer-leader", &shard, &follows]);

    let all: BTreeSet<u64> = nodes.iter().map(store_of).collect();
    let has_none = || *all.difference(&voters(&shard_at(node, "m"))).next().unwrap();
    done(node, &["add-replica", &shard, &has_none().to_string()]);
    let three = || voters(&shard_at(node, "m")).len() == 3;
    within("the surplus replica is removed", three);
    let follows = voters(&shard_at(node, "m")).into_iter().next_back().unwrap().to_string();
    done(node, &["remove-replica", &shard, &follows]);
    within("the missing replica is replaced", three);

    let drained = store_of(&nodes[3]);
    let name = &nodes[3].plan.host;
    assert_eq!(done(node, &["drain", name]), format!("{name} (store {drained}) is empty, and gets nothing new\n"));
    assert_eq!(state(node, drained), "draining");
    let holds = || shards(node).iter().any(|shard| replicas(shard).any(|replica| store(replica) == drained));
    assert!(!holds());
    assert!(asked(&nodes[3], "/shards?local=true")["shards"].is_null() || !holds());
    done(node, &["undrain", &drained.to_string()]);
    assert_eq!(state(node, drained), "up");

    let output = done(node, &["operators"]);
    for part in ["admin", "an administrator asked for it", "done"] {
        assert!(output.contains(part), "{output} does not say {part:?}");
    }
    let output = done(node, &["shard", &shard, "--explain"]);
    for store in &all {
        assert!(output.contains(&format!("(store-{store}) (score")), "{output}");
    }
    assert!(done(node, &["where", "n"]).contains("[m, )") && done(node, &["where", "a"]).contains("[, m)"));
    assert!(done(node, &["shard", &shard]).contains("[m, )"));
    assert!(["a", "m", "z"].iter().all(|key| node.reads(key, key)));

    // A store that is drained for good may be removed for good, and its node then ends by itself.
    done(node, &["drain", &drained.to_string()]);
    // Prophet may learn that the last replica is gone one heartbeat later than `ctl` does.
    done(node, &["remove-store", &drained.to_string()]);
    assert_eq!(state(node, drained), "removed");
    let mut nodes = nodes;
    assert!(nodes[3].ends_with(1).contains("removed from the cluster"));
    nodes.truncate(3);
    nodes.into_iter().for_each(|node| drop(node.stop()));
}

/// The only store that could take what the drained one holds is gone.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn a_drain_that_cannot_end_says_why() {
    let folder = Folder::new();
    let mut nodes = cluster(&folder, 4, 3);
    let held = voters(&shard_at(&nodes[0], ""));
    let (spare, drained) = match (1..4).partition::<Vec<_>, _>(|node| !held.contains(&store_of(&nodes[*node]))) {
        (spare, others) if spare.is_empty() => (others[0], others[1]),
        (spare, others) => (spare[0], others[0]),
    };
    let (gone, drained) = (store_of(&nodes[spare]), store_of(&nodes[drained]).to_string());
    // Prophet accepts no drain once it has noticed the loss, so the drain begins first, while nothing may move.
    let limit_moves = |node: &Node, limit: &str| {
        for key in ["replica-schedule-limit", "resource-schedule-limit"] {
            within("the limit is set", || ctl(node, &["config", "set", key, limit]).0 == 0);
        }
    };
    limit_moves(&nodes[0], "0");
    within("the drain has begun", || {
        ctl(&nodes[0], &["drain", &drained, "--wait", "1"]).2.contains("holds 1 replicas")
    });
    drop(nodes.remove(spare));
    let node = &nodes[0];
    limit_moves(node, "64");
    let (code, _, output) = ctl(node, &["drain", &drained, "--wait", "8"]);
    assert_eq!(code, 1, "{output}");
    for why in [&format!("(store {drained}) holds 1 replicas"), "nothing can be done", &format!("store-{gone}")] {
        assert!(output.contains(why), "{output} does not say {why:?}");
    }
    done(node, &["undrain", &drained]);
}

#[test]
fn impossible_commands_are_refused_and_change_nothing() {
    let folder = Folder::new();
    let nodes = cluster(&folder, 3, 3);
    let node = &nodes[2];
    within("it is written", || node.writes("m", "v"));
    done(node, &["split", "m"]);
    within("the new shard is heard of", || shards(node).len() == 2 && shards(node).iter().all(|s| leader(s).is_some()));
    let shard = id(&shard_at(node, "m")).to_string();
    let stores: Vec<String> = nodes.iter().map(|node| store_of(node).to_string()).collect();
    let long = "k".repeat(4097);

    refused(node, &["split", "m"], 1, "begins there already");
    refused(node, &["split", ""], 1, "0 bytes, but the length must be 1 to 4096");
    refused(node, &["split", &long], 1, "4097 bytes, but the length must be 1 to 4096");
    for store in &stores {
        refused(node, &["add-replica", &shard, store], 1, "has one");
        refused(node, &["drain", store], 1, "2 stores would be left in use, and each shard wants 3 replicas");
        refused(node, &["remove-store", store], 1, "drain it first");
    }
    for command in ["transfer-leader", "add-replica", "remove-replica"] {
        refused(node, &[command, "999999", &stores[0]], 4, "there is no shard");
        refused(node, &[command, &shard, "999999"], 4, "there is no store");
    }
    for command in ["drain", "undrain", "remove-store"] {
        refused(node, &[command, "999999"], 4, "there is no store");
    }
    refused(node, &["shard", "999999"], 4, "there is no shard");
    refused(node, &["shard", "999999", "--explain"], 4, "there is no shard");
    refused(node, &["shard", "many"], 2, "invalid value");
    refused(node, &["drain"], 2, "required");
    refused(node, &["explode", "1"], 2, "unrecognized subcommand");

    for (body, why) in [
        ("", "the body is empty"),
        ("{\"key\":", "EOF"),
        ("[\"a\"]", "expected a JSON object"),
        ("{}", "the field key is missing"),
        ("{\"key\":7}", "key: must be a JSON string"),
        ("{\"key\":null}", "key: must be a JSON string"),
        ("{\"key\":\"a\",\"shard\":1}", "unknown field \"shard\""),
        ("{\"key\":\"\"}", "0 bytes, but the length must be 1 to 4096"),
    ] {
        refused_post(node, "/split", body, 400, why);
    }
    for (body, why) in [
        ("", "the body is not a command"),
        ("{\"command\":", "EOF"),
        ("[]", "the body is not a command"),
        ("7", "the body is not a command"),
        ("{}", "missing field `command`"),
        ("{\"store\":1}", "missing field `command`"),
        ("{\"command\":\"explode\",\"store\":1}", "unknown variant `explode`"),
        ("{\"command\":7,\"store\":1}", "expected"),
        ("{\"command\":\"drain\"}", "missing field `store`"),
        ("{\"command\":\"drain\",\"store\":\"1\"}", "expected u64"),
        ("{\"command\":\"drain\",\"store\":-1}", "expected u64"),
        ("{\"command\":\"drain\",\"store\":1.5}", "expected u64"),
        ("{\"command\":\"drain\",\"store\":null}", "expected u64"),
        ("{\"command\":\"drain\",\"store\":1,\"shard\":1}", "unknown field `shard`"),
        ("{\"command\":\"transfer-leader\",\"store\":1}", "missing field `shard`"),
        ("{\"command\":\"add-replica\",\"shard\":1}", "missing field `store`"),
    ] {
        refused_post(node, "/operators", body, 400, why);
    }
    let answer = node.request("PUT", "/operators", b"{}");
    assert_eq!(answer.status, 405, "{answer:?}");
    assert!(answer.head.contains("allow: GET, HEAD, POST"), "{answer:?}");
    for (path, why) in [("/explain", "shard is missing"), ("/explain?shard=one", "expected a shard id")] {
        let answer = node.request("GET", path, b"");
        assert!(answer.status == 400 && answer.body.contains(why), "{path}: {answer:?}");
    }
    nodes.into_iter().for_each(|node| drop(node.stop()));
}

#[test]
fn the_last_voter_stays_and_a_learner_does_not_lead() {
    let folder = Folder::new();
    let mut nodes = cluster_that_heartbeats(SELDOM, &folder, 2, 1);
    let (last, other) = (store_of(&nodes[0]).to_string(), store_of(&nodes[1]).to_string());
    let node = &nodes[0];
    within("it is written", || node.writes("k", "v"));
    let shard = shard_at(node, "");
    assert_eq!(leader(&shard).map(|store| store.to_string()), Some(last.clone()), "{shard}");
    let shard = id(&shard).to_string();

    refused(node, &["remove-replica", &shard, &last], 1, "is the last voter");
    refused(node, &["remove-replica", &shard, &other], 1, "has no replica on");
    refused(node, &["transfer-leader", &shard, &other], 1, "has no replica on");
    refused(node, &["remove-store", &last], 1, "holds 1 replicas; drain it first");
    done(node, &["drain", &other]);
    refused(node, &["drain", &last], 1, "0 stores would be left in use, and each shard wants 1 replicas");
    refused(node, &["add-replica", &shard, &other], 1, "is draining");
    done(node, &["undrain", &other]);

    // A replica that never catches up, since its node is gone and Prophet has not noticed: it stays a learner.
    nodes.pop().unwrap().kill();
    let node = &nodes[0];
    let (code, _, error) = ctl(node, &["add-replica", &shard, &other, "--wait", "1"]);
    assert!(code == 1 && error.contains("has no voter on"), "{code}: {error}");
    within("there is a learner", || replicas(&shard_at(node, "")).any(|replica| replica["learner"] == true));
    refused(node, &["transfer-leader", &shard, &other, "--wait", "0"], 1, "is a learner and cannot lead");
    assert!(node.reads("k", "v"));
    // It may go again, and the shard is as it was.
    done(node, &["remove-replica", &shard, &other]);
    assert!(node.writes("k", "w"));
    within("one replica is left", || replicas(&shard_at(node, "")).count() == 1);
    nodes.pop().unwrap().stop();
}
