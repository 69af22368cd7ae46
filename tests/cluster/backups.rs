//! Backups of real processes: long keys and values, TTLs, users and settings, and the rights to the files.

use std::{fs, os::unix::fs::MetadataExt, path::Path, time::Instant};

use serde_json::Value;

use crate::{
    support::{Folder, Node, PATIENCE, ctl, done, single, within},
    users::add,
};

/// Keys that no URL can carry.
const LIMITS: &str = "[limits]\nkey-bytes-max = \"100KB\"\nvalue-bytes-max = \"200KB\"";

fn put(node: &Node, path: &str, value: &[u8]) {
    let method = if path.starts_with("/kv/") { "PUT" } else { "POST" };
    within("it is written", || node.request(method, path, value).status == 200);
}

/// The token of the new user.
fn add_admin(node: &Node, name: &str, more: &[&str]) -> String {
    let added = done(node, &[more, &["-o", "json", "user", "add", name, "--role", "admin"]].concat());
    serde_json::from_str::<Value>(&added).unwrap()["token"].as_str().unwrap().to_owned()
}

fn assert_private(folder: &Path) {
    let files = fs::read_dir(folder).unwrap().map(|file| file.unwrap().path());
    for path in files.chain([folder.to_owned()]) {
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o077, 0, "{}", path.display());
    }
}

/// The lines of all files with keys or TTLs.
fn rows(backup: &Path) -> Vec<String> {
    let files = (1..).map_while(|number| fs::read_to_string(backup.join(format!("{number:06}.rows"))).ok());
    let text: String = files.collect();
    let lines = text.lines().map(|line| if line.starts_with("# ttl ") { "ttl" } else { line });
    lines.filter(|line| !line.starts_with('#')).map(String::from).collect()
}

#[test]
fn a_backup_restores_whole_and_stays_private() {
    let folder = Folder::new();
    let [backup, again] = ["backup", "again"].map(|name| folder.0.join(name));
    let (old, new, path) = (single(&folder, LIMITS), single(&folder, LIMITS), backup.to_str().unwrap());
    put(&old, "/kv/a?ttl=1000y", &[0; 200 << 10]);
    put(&old, "/kv/b", b"");
    let long = "\0".repeat(30_000);
    put(&old, "/import?key-bytes=30001&ttl=1h", format!("m{long}value").as_bytes());
    put(&old, "/split", serde_json::json!({ "key": format!("m{long}") }).to_string().as_bytes());
    // The first of these is valid only after the second.
    done(&old, &["config", "set", "low-space-ratio", "0.95"]);
    done(&old, &["config", "set", "high-space-ratio", "0.9"]);
    let root = add_admin(&old, "root", &[]);
    let as_root = |node: &Node, arguments: &[&str]| done(node, &[&["--token", &root], arguments].concat());
    add_admin(&old, "leaver", &["--token", &root]);
    assert!(as_root(&old, &["backup", path]).contains("3 keys of 2 shards"));
    assert_private(&backup);
    assert_private(&old.plan.data());

    assert!(done(&new, &["restore", path]).contains("3 of 3 keys"));
    assert_eq!(new.get("b").status, 401);
    for shown in [["user", "list"], ["config", "show"]] {
        assert_eq!(as_root(&new, &shown), as_root(&old, &shown));
    }
    as_root(&new, &["backup", again.to_str().unwrap()]);
    assert!(rows(&again) == rows(&backup) && rows(&backup).len() == 5, "three keys, two of them with a lifetime");

    // A cluster that is in use gets the keys alone.
    for node in [&old, &new] {
        as_root(node, &["user", "remove", "leaver"]);
        as_root(node, &["restore", path, "--overwrite"]);
        assert!(!as_root(node, &["user", "list"]).contains("leaver"));
    }

    fs::remove_file(backup.join("000002.rows")).unwrap();
    let (code, _, error) = ctl(&new, &["--token", &root, "backup", path]);
    assert!(code == 1 && error.contains("belongs to another cluster"), "{code}: {error}");
    assert!(as_root(&old, &["backup", path]).contains("3 keys of 2 shards"));
}

#[test]
fn a_key_that_the_new_cluster_refuses_costs_no_other_key() {
    let folder = Folder::new();
    let backup = folder.0.join("backup");
    let (old, new) = (single(&folder, ""), single(&folder, "[limits]\nvalue-bytes-max = \"1KB\""));
    put(&old, "/kv/a", &[1; 2000]);
    put(&old, "/kv/z", b"1");
    done(&old, &["split", "m"]);
    done(&old, &["backup", backup.to_str().unwrap()]);
    let (code, out, error) = ctl(&new, &["restore", backup.to_str().unwrap()]);
    assert!(code == 1 && out.contains("1 of 2 keys") && error.contains("the limit is 1024"), "{out}{error}");
    assert!(new.reads("z", "1"));
}

#[test]
fn a_backup_gives_up_at_once_on_a_refused_token() {
    let folder = Folder::new();
    let backup = folder.0.join("backup").display().to_string();
    let node = single(&folder, "");
    let root = add(None, &node, &["root", "--role", "admin"]);
    let viewer = add(Some(&root), &node, &["viewer", "--role", "viewer", "--read", ""]);
    let client = add(Some(&root), &node, &["client", "--role", "client", "--read", ""]);
    for (token, status) in [("unknown", "status 401"), (&viewer, "status 403"), (&client, "status 403")] {
        let began = Instant::now();
        let (code, _, error) = ctl(&node, &["--token", token, "backup", &backup]);
        assert!(code == 1 && error.contains(status) && !error.contains("--per-shard"), "{code}: {error}");
        assert!(began.elapsed() < PATIENCE / 2, "it was tried for {:?}", began.elapsed());
    }
}

#[test]
fn a_restore_warns_of_a_token_that_will_stop_working_and_of_old_values() {
    let folder = Folder::new();
    let backup = folder.0.join("backup").display().to_string();
    let [old, new] = [(); 2].map(|()| single(&folder, ""));
    put(&old, "/kv/k", b"v");
    let root = add_admin(&old, "root", &[]);
    done(&old, &["--token", &root, "backup", &backup]);
    let warnings = |node: &Node, token: &str, options: &[&str]| {
        let (code, _, warnings) = ctl(node, &[&["--token", token, "restore", &backup], options].concat());
        assert_eq!(code, 0, "{warnings}");
        warnings
    };
    let in_part = warnings(&old, &root, &["--prefix", "k"]);
    assert!(in_part.contains("less than a minute ago") && in_part.contains("keys come back with their old values"));
    assert!(warnings(&new, "rotated", &["--dry-run"]).contains("this token will stop working"));
    assert!(!warnings(&new, &root, &["--dry-run"]).contains("this token"));
    // The way that the warning names.
    let own = add_admin(&new, "root", &[]);
    assert!(!warnings(&new, &own, &[]).contains("this token"));
    done(&new, &["--token", &own, "user", "list"]);

    let empty = folder.0.join("token").display().to_string();
    fs::write(&empty, "\n").unwrap();
    assert!(
        ctl(&new, &["--token", &format!("file:{empty}"), "status"]).2.contains(&format!("the file {empty} is empty"))
    );
}
