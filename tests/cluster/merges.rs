//! Shards that merge, by `ctl merge` and by Prophet, and shards that split under load.

use std::{
    assert_matches,
    collections::BTreeSet,
    fs,
    sync::atomic::{AtomicBool, Ordering},
    thread,
};

use base64::{Engine as _, prelude::BASE64_STANDARD};

use crate::{
    stores::{HEARTBEATS, cluster, id, leader, shard_at, shards},
    support::{Folder, Node, asked, ctl, done, single, within},
};

fn starts(node: &Node) -> BTreeSet<String> {
    shards(node).iter().map(|shard| shard["range"]["start"].as_str().unwrap().to_owned()).collect()
}

fn has_boundaries(node: &Node, boundaries: &[&str]) -> bool {
    starts(node).iter().skip(1).eq(boundaries)
}

#[test]
fn ctl_merges_a_small_shard_and_refuses_others() {
    let folder = Folder::new();
    let node = single(&folder, HEARTBEATS);
    ["g", "t"].iter().for_each(|key| drop(done(&node, &["split", key])));
    assert!(node.writes("a", "left") && node.writes("t", &"v".repeat(300 << 10)));
    done(&node, &["set", "h", "right", "--ttl", "1h"]);
    let (version, merged) = (done(&node, &["get", "h", "--print-version"]), id(&shard_at(&node, "g")).to_string());

    for (key, why) in [("h", "no border"), ("", "key"), ("t", "too large to merge")] {
        let (code, _, stderr) = ctl(&node, &["merge", key, "--wait", "20"]);
        assert!(code == 1 && stderr.contains(why), "{key}: {code} {stderr}");
    }
    assert!(has_boundaries(&node, &["g", "t"]) && node.writes("u", "after the refusal"));

    assert_eq!(done(&node, &["merge", "g"]), "the shards are merged at \"g\"\n");
    assert!(has_boundaries(&node, &["t"]) && node.reads("a", "left") && node.reads("h", "right"));
    assert_eq!(done(&node, &["get", "h", "--print-version"]), version);
    assert!(node.request("GET", "/kv/h", b"").head.contains("\r\nttl: 3"));
    assert_eq!(ctl(&node, &["merge", "g"]).0, 1);
    assert_eq!(ctl(&node, &["transfer-leader", &merged, &node.plan.host]).0, 4);
    within("the same border can be made again", || ctl(&node, &["split", "g"]).0 == 0);
    node.stop();
}

#[test]
fn prophet_merges_emptied_shards_and_leaves_the_boundaries_of_an_administrator() {
    let folder = Folder::new();
    let node = single(&folder, HEARTBEATS);
    done(&node, &["split", "k3+"]);
    done(&node, &["config", "set", "shard-capacity", "1KB"]);
    (1..=6).for_each(|number| assert!(node.writes(&format!("k{number}"), &"v".repeat(600))));
    within("each key has a shard", || has_boundaries(&node, &["k2", "k3", "k3+", "k5", "k6"]));
    // A split at an existing boundary pins it, as if an administrator had made it.
    done(&node, &["split", "k6"]);

    done(&node, &["delete", "--prefix", "k"]);
    assert!(node.writes("k2", "small"));
    done(&node, &["config", "set", "merge-after", "500ms"]);
    within("the other borders are gone", || has_boundaries(&node, &["k3+", "k6"]));
    done(&node, &["settled", "--replicas", "1", "--calm", "2"]);
    assert!(has_boundaries(&node, &["k3+", "k6"]), "{:?}", starts(&node));
    assert_eq!(done(&node, &["scan"]), "k2\tsmall\n");
    assert!(done(&node, &["operators"]).contains("merge"));
    node.stop();
}

/// Prophet hears of a split and of a deletion only with the next heartbeat.
#[test]
fn a_merge_right_after_a_split_or_a_deletion_is_not_refused_for_good() {
    let folder = Folder::new();
    let node = single(&folder, HEARTBEATS);
    let post = |path: &str, body: &str| {
        within(path, || {
            let answer = node.request("POST", path, body.as_bytes());
            assert_matches!(answer.status, 200 | 503, "{path}: {answer:?}");
            answer.status == 200
        });
    };
    let key = r#"{"key":"m"}"#;
    for path in ["/split", "/merge", "/split", "/merge", "/split"] {
        post(path, key);
    }
    done(&node, &["config", "set", "shard-capacity", "1KB"]);
    assert!(node.writes("m", &"v".repeat(2047)));
    within("the shard is listed", || has_boundaries(&node, &["m"]));
    let explain = format!("/explain?shard={}", id(&shard_at(&node, "m")));
    within("Prophet knows the size", || node.request("GET", &explain, b"").body.contains("KiB"));
    within("it is too large", || node.request("POST", "/merge", key.as_bytes()).status == 400);
    post("/delete", key);
    post("/merge", key);
}

/// The backup ends at a boundary that is gone when the backup resumes.
#[test]
fn a_backup_per_shard_goes_on_after_a_merge() {
    let folder = Folder::new();
    let node = single(&folder, HEARTBEATS);
    done(&node, &["split", "m"]);
    assert!(node.writes("a", "1") && node.writes("z", "2"));
    let backup = folder.0.join("backup");
    let command = ["backup", backup.to_str().unwrap(), "--per-shard"];
    done(&node, &command);
    fs::remove_file(backup.join("000002.rows")).unwrap();
    done(&node, &["merge", "m"]);
    assert!(done(&node, &command).starts_with("2 keys of 2 shards"));
    done(&node, &["delete", "a", "--end", "zz"]);
    done(&node, &["restore", command[1]]);
    assert_eq!(done(&node, &["scan"]), "a\t1\nz\t2\n");
}

/// Runs `check` while a client reads these keys in turn, as fast as it can.
fn under_load(node: &Node, keys: &[String], check: impl FnOnce()) {
    /// Ends the load also when the check panics.
    struct Stop<'a>(&'a AtomicBool);
    impl Drop for Stop<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }
    let is_over = AtomicBool::new(false);
    thread::scope(|scope| {
        let _stop = Stop(&is_over);
        scope.spawn(|| {
            for key in keys.iter().cycle().take_while(|_| !is_over.load(Ordering::Relaxed)) {
                assert_eq!(node.get(key).status, 200);
            }
        });
        check();
    });
}

#[test]
fn a_busy_shard_is_split_and_a_hot_key_is_named() {
    let folder = Folder::new();
    let nodes = cluster(&folder, 3, 3);
    let node = &nodes[0];
    let keys: Vec<_> = (10..50).map(|number| format!("k{number}")).collect();
    keys.iter().for_each(|key| assert!(node.writes(key, "v")));
    done(node, &["config", "set", "split-load", "20"]);
    under_load(node, &keys, || {
        within("several stores lead the keys", || {
            shards(node).iter().filter_map(leader).collect::<BTreeSet<_>>().len() > 1
        });
    });
    assert!(starts(node).iter().skip(1).all(|start| keys.contains(start)), "{:?}", starts(node));

    under_load(node, &["k33".into()], || {
        within("a healthy cluster names its hot key", || {
            let (code, status, _) = ctl(node, &["status"]);
            code == 0 && status.contains("NOTICE") && status.contains("k33")
        });
    });
}

/// As lossy text these boundaries have another order, two of them are equal, and one equals a key that is text.
#[test]
fn ctl_compares_boundaries_by_their_bytes() {
    let folder = Folder::new();
    let node = single(&folder, HEARTBEATS);
    done(&node, &["split", "m"]);
    let reserved = [&[0xff; 17][..], b"s"].concat();
    split_at_bytes(&node, &[b"x\x80P", b"x\x81\x10", b"x\x82\x10", b"x\xfe", &reserved]);
    within("all shards are known", || shards(&node).len() == 7);
    let all = shards(&node);
    for (key, place) in [("xz", 1), ("x\u{e9}", 4), ("x\u{fffd}", 4), ("y", 5), ("\u{1f511}", 5)] {
        let named = serde_json::from_str(&done(&node, &["-o", "json", "where", key])).unwrap();
        assert_eq!(id(&named), id(&all[place]), "{key}");
    }
    assert_eq!(all[5]["range"]["start-base64"], BASE64_STANDARD.encode(b"x\xfe"));

    done(&node, &["merge", "m", "--wait", "20"]);
    done(&node, &["split", "x\u{fffd}"]);
    assert_eq!(shards(&node).len(), 7);
    done(&node, &["merge", "x\u{fffd}", "--wait", "20"]);
    assert_eq!(shards(&node).len(), 6);
}

#[test]
fn ctl_sees_the_end_of_a_recovery_despite_binary_boundaries() {
    let folder = Folder::new();
    let mut nodes = cluster(&folder, 2, 2);
    split_at_bytes(&nodes[0], &[b"x\x80P", b"x\x81\x10"]);
    within("all shards are known", || shards(&nodes[0]).len() == 3);
    let lost = nodes.pop().unwrap().kill();
    let is_silent = || asked(&nodes[0], "/status")["stores-silent"] == 1;
    within("the node is missed", is_silent);
    let preview = asked(&nodes[0], &format!("/recovery?lost={}", lost.host));
    assert_eq!(preview["shards"][1]["start-base64"], BASE64_STANDARD.encode(b"x\x80P"), "{preview}");
    assert!(done(&nodes[0], &["recover", &lost.host, "--yes", "--wait", "40"]).contains("every shard can be read"));
}

fn split_at_bytes(node: &Node, keys: &[&[u8]]) {
    for key in keys {
        let body = serde_json::json!({ "key-base64": BASE64_STANDARD.encode(key) }).to_string();
        within("the shard splits", || node.request("POST", "/presplit", body.as_bytes()).status == 200);
    }
}
