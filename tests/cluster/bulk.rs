//! Whole data sets: loads and restores in groups of rows, and scans without values.

use std::fs;

use serde_json::json;

use crate::support::{Folder, Node, asked, ctl, done, single, within};

const KEYS: usize = 2000;

/// The sum of this node's counts of requests of a kind.
fn requests(node: &Node, kind: &str) -> u64 {
    let (metrics, label) = (node.request("GET", "/metrics", b"").body, format!("\"{kind}\""));
    let is_count = |line: &&str| line.starts_with("matrixkv_request_duration_seconds_count") && line.contains(&label);
    metrics.lines().filter(is_count).map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum()
}

fn shards(node: &Node) -> usize {
    asked(node, "/shards")["shards"].as_array().unwrap().len()
}

fn with_small_shards(folder: &Folder) -> Node {
    let node = single(folder, "[limits]\nvalue-bytes-max = 1000");
    done(&node, &["config", "set", "shard-capacity", "64KB"]);
    node
}

#[test]
fn a_load_and_a_restore_split_first_and_write_groups_of_rows() {
    let folder = Folder::new();
    let [file, backup] = ["rows.tsv", "backup"].map(|name| folder.0.join(name).display().to_string());
    let rows: String = (0..KEYS).map(|number| format!("key{number:04}\t{number:0100}\"\"\n")).collect();
    fs::write(&file, &rows).unwrap();
    let (source, target) = (with_small_shards(&folder), with_small_shards(&folder));
    done(&source, &["load", &file]);
    done(&source, &["backup", &backup]);
    done(&target, &["restore", &backup]);
    for node in [&source, &target] {
        assert_eq!(done(node, &["scan", "--all"]), rows);
        assert_eq!((requests(node, "split"), requests(node, "set")), (4, 0));
        assert!(requests(node, "txn") < KEYS as u64 / 100, "{} transactions", requests(node, "txn"));
    }
    // Unlike those of an administrator, these boundaries go when the rows do.
    assert_eq!(target.request("POST", "/delete-range", br#"{"all":true}"#).status, 200);
    done(&target, &["config", "set", "merge-after", "1s"]);
    within("the empty shards are merged", || shards(&target) == 1);
}

#[test]
fn a_refused_key_costs_no_other_key_of_its_group() {
    let folder = Folder::new();
    let (node, file) = (with_small_shards(&folder), folder.0.join("rows.tsv").display().to_string());
    fs::write(&file, format!("a\t1\nb\t{}\nc\t3\n", "v".repeat(1001))).unwrap();
    let (code, out, error) = ctl(&node, &["load", &file]);
    assert!(code != 0 && out.contains("2 of 3 keys") && error.contains("\"b\": value: 1001 bytes"), "{out}{error}");
    assert_eq!(done(&node, &["scan"]), "a\t1\nc\t3\n");
}

#[test]
fn a_scan_of_a_prefix_goes_on_at_its_next_key() {
    let folder = Folder::new();
    let node = single(&folder, "");
    assert!(["job", "jobs/1", "jobs/2", "jobs0"].iter().all(|key| node.writes(key, "value")));
    let page = |query: &str| asked(&node, &format!("/scan?keys-only=true&{query}"));
    for query in ["prefix=jobs/", "prefix-base64=am9icy8%3D", "prefix=jobs/&consistent=true", "prefix=jobs/&start=a"] {
        assert_eq!(page(query)["rows"], json!([{"key": "jobs/1"}, {"key": "jobs/2"}]), "{query}");
    }
    assert_eq!(page("prefix=jobs/&limit=1")["next"], "jobs/2");
    assert_eq!(page("prefix=jobs/&start=jobs/2"), json!({"rows": [{"key": "jobs/2"}], "next": null, "error": ""}));
    assert_eq!(page("prefix="), page("start="));
    let long = format!("prefix={}", "k".repeat(4097));
    for wrong in ["prefix=a&end=b", "prefix=a&start=b", "prefix=a&prefix-base64=Yg%3D%3D", "prefix-base64=!", &long] {
        assert_eq!(node.request("GET", &format!("/scan?{wrong}"), b"").status, 400, "{wrong}");
    }
}

#[test]
fn a_scan_gives_keys_alone_or_their_count() {
    let folder = Folder::new();
    let node = single(&folder, "");
    assert!(["a/1", "a/2", "a/3", "b\n"].iter().all(|key| node.writes(key, "value")));
    done(&node, &["split", "a/2"]);
    for moment in ["", "&consistent=true"] {
        let page = asked(&node, &format!("/scan?end=b&keys-only=true{moment}"));
        assert_eq!(page["rows"], json!([{"key": "a/1"}, {"key": "a/2"}, {"key": "a/3"}]));
        let page = asked(&node, &format!("/scan?count-only=true{moment}"));
        assert_eq!(page, json!({"rows": [], "next": null, "count": 4, "error": ""}));
    }
    let page = asked(&node, "/scan?count-only=true&limit=2");
    assert_eq!((&page["count"], &page["next"]), (&json!(2), &json!("a/3")));
    for wrong in ["keys-only=true&count-only=true", "keys-only=yes", "keys-only=true&limit=10001"] {
        assert_eq!(node.request("GET", &format!("/scan?{wrong}"), b"").status, 400, "{wrong}");
    }
    assert!(node.writes("b\\n", "value"));
    assert_eq!(done(&node, &["scan", "a/3", "--keys-only"]), "a/3\nb\\n\nb\\\\n\n");
    assert_eq!(done(&node, &["scan", "--prefix", "a/", "--count-only"]), "3\n");
    let json = done(&node, &["-o", "json", "scan", "--prefix", "a/", "--count-only"]);
    assert_eq!(serde_json::from_str::<serde_json::Value>(&json).unwrap()["count"], 3, "{json}");
}
