//! A cluster that is restored from a backup hands out no version, and so no fencing token, of the backup's cluster.

use crate::{
    conditions::{ask, tag},
    stores::{cluster, silent, store_of},
    support::{Folder, Node, done, single, within},
    users,
    watch_http::bearer,
};

/// Writes `key`, and returns its new version.
pub fn next_version(node: &Node, key: &str) -> u64 {
    let mut answer = None;
    within("it is written", || answer.insert(ask(node, "PUT", &format!("/kv/{key}"), "", "v")).status == 200);
    tag(&answer.unwrap()).trim_matches('"').parse().unwrap()
}

/// Kills all nodes but the first, which is Prophet's only member, and recovers the shards there.
fn lose_majority(mut nodes: Vec<Node>) -> Node {
    let survivor = nodes.remove(0);
    let lost: Vec<_> = nodes.iter().map(|node| store_of(node).to_string()).collect();
    nodes.into_iter().for_each(|node| drop(node.kill()));
    within("they count as silent", || silent(&survivor) == 2);
    done(&survivor, &["recover", &lost[0], &lost[1], "--yes"]);
    survivor
}

#[test]
fn an_old_version_matches_no_value_after_a_restore() {
    let folder = Folder::new();
    let backup = folder.0.join("backup").display().to_string();
    let (old, new) = (single(&folder, ""), single(&folder, ""));
    let last = (0..20).map(|_| next_version(&old, "balance")).max().unwrap();
    done(&old, &["backup", &backup]);
    done(&new, &["split", "m"]);
    done(&new, &["restore", &backup]);
    for key in ["balance", "other-shard"] {
        assert!(next_version(&new, key) > last, "{key}");
    }

    // A cluster's own versions go on by themselves.
    done(&old, &["restore", &backup, "--overwrite"]);
    assert!(next_version(&old, "balance") < last + 10);
}

#[test]
fn versions_grow_through_recoveries_before_and_after_a_restore() {
    let folder = Folder::new();
    let [full, increment] = ["full", "increment"].map(|name| folder.0.join(name).display().to_string());
    let old = cluster(&folder, 3, 3);
    next_version(&old[0], "k");
    done(&old[0], &["backup", &full]);
    // As after many earlier restores, so that the margin for later recoveries does not cover the increment's versions.
    within("it is raised", || {
        old[0].request("POST", "/backups", br#"{"command":"restore","generation":100}"#).status == 200
    });
    next_version(&old[0], "k");
    done(&old[0], &["backup", &increment, "--since", &full]);

    let new = cluster(&folder, 3, 3);
    done(&new[0], &["restore", &increment]);
    let restored = next_version(&new[0], "k");
    assert!(restored > next_version(&lose_majority(old), "k"));
    assert!(next_version(&lose_majority(new), "k") > restored);
}

#[test]
fn only_an_administrator_raises_versions_and_never_beyond_their_range() {
    let folder = Folder::new();
    let node = single(&folder, "");
    let root = users::add(None, &node, &["root", "--role", "admin"]);
    let copier = users::add(Some(&root), &node, &["copier", "--backup"]);
    let raise = |token: &str, generation: u64| {
        let command = format!(r#"{{"command":"restore","generation":{generation}}}"#);
        ask(&node, "POST", "/backups", &bearer(token), &command).status
    };
    let generation = || {
        let metadata = ask(&node, "GET", "/export/metadata", &bearer(&root), "").body;
        serde_json::from_str::<serde_json::Value>(&metadata).unwrap()["generation"].as_u64()
    };
    assert_eq!((raise(&copier, 1), raise(&root, u64::MAX), generation()), (403, 400, Some(0)));
    assert_eq!((raise(&root, 4), raise(&root, 1), generation()), (200, 200, Some(20)));
}
