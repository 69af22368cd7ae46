//! `/delete-range` and `/merge`.

use serde_json::{Value, json};

use crate::{
    support::{Answer, Folder, Node, asked, within},
    users::add,
    watch_http::{bearer, metric, send, serving},
};

fn post(node: &Node, path: &str, body: &Value) -> Answer {
    node.request("POST", path, body.to_string().as_bytes())
}

fn keys(node: &Node) -> Vec<String> {
    let page = asked(node, "/scan");
    page["rows"].as_array().unwrap().iter().map(|row| row["key"].as_str().unwrap().into()).collect()
}

#[test]
fn a_deletion_takes_exactly_its_keys_from_each_shard() {
    let folder = Folder::new();
    let node = serving(&folder, "");
    for key in ["a", "b", "b/1", "b/2", "b0", "c", "d", "e"] {
        assert!(node.writes(key, "v"));
    }
    for key in ["b/2", "c", "d"] {
        within("it is split", || post(&node, "/split", &json!({ "key": key })).status == 200);
    }
    for (body, part) in [
        (json!({}), "needs either"),
        (json!({ "all": false }), "needs either"),
        (json!({ "start": "b" }), "needs either"),
        (json!({ "prefix": "b", "all": true }), "needs either"),
        (json!({ "prefix": "" }), "would delete all keys"),
        (json!({ "start-base64": "", "end-base64": "" }), "would delete all keys"),
        (json!({ "start": "b", "end": "" }), "end is empty"),
        (json!({ "start": "", "end": "b" }), "start is empty"),
        (json!({ "start": "b", "end": "b" }), "after start"),
        (json!({ "prefix": "b", "limit": 1 }), "unknown field"),
        (json!({ "all": "true" }), "expected a boolean"),
        (json!(["b"]), "JSON object"),
    ] {
        let answer = post(&node, "/delete-range", &body);
        assert!(answer.status == 400 && answer.body.contains(part), "{body}: {answer:?}");
    }
    for (body, left) in [
        (json!({ "prefix": "b/" }), &["a", "b", "b0", "c", "d", "e"][..]),
        (json!({ "start": "b0", "end-base64": "ZQ==" }), &["a", "b", "e"]),
        (json!({ "all": true }), &[]),
    ] {
        assert!(post(&node, "/delete-range", &body).is(200, r#"{"error":""}"#), "{body}");
        assert_eq!(keys(&node), left);
    }
    assert_eq!(metric(&node, r#"matrixkv_request_duration_seconds_count{kind="delete_range",outcome="done"}"#), 3);

    let root = add(None, &node, &["root", "--role", "admin"]);
    let alice = bearer(&add(Some(&root), &node, &["alice", "--read", "", "--write", "b/"]));
    let status =
        |path: &str, body: Value| send(&node, &format!("POST {path}"), &alice, &body.to_string()).answer().status;
    assert_eq!(status("/delete-range", json!({ "prefix": "b/x" })), 200);
    assert_eq!(status("/delete-range", json!({ "prefix": "b" })), 403);
    assert_eq!(status("/delete-range", json!({ "all": true })), 403);
    assert_eq!(status("/merge", json!({ "key": "c" })), 403);
}

#[test]
fn a_merged_shard_is_gone_from_all_views() {
    let folder = Folder::new();
    let node = serving(&folder, "");
    assert!(node.writes("a", "1") && node.writes("n", "2"));
    within("it is split", || post(&node, "/split", &json!({ "key": "m" })).status == 200);
    within("Prophet knows both", || asked(&node, "/status")["shards"] == 2);
    for body in [json!({}), json!({ "key": "" }), json!({ "key": "m", "shard": 1 })] {
        assert_eq!(post(&node, "/merge", &body).status, 400, "{body}");
    }
    within("it is merged", || post(&node, "/merge", &json!({ "key": "m" })).status == 200);
    let status = asked(&node, "/status");
    assert!(status["shards"] == 1 && status["shards-leaderless"] == 0 && status["hot-keys"] == json!([]), "{status}");
    for path in ["/shards", "/shards?local=true"] {
        within(path, || asked(&node, path)["shards"].as_array().unwrap().len() == 1);
    }
    assert_eq!(keys(&node), ["a", "n"]);
    assert_eq!(["splits", "merges"].map(|name| metric(&node, &format!("matrixkv_{name}_applied_total"))), [1, 1]);
}
