//! Data folders of format 6 are migrated, and other formats are named. `tests/stored/format6/make.py` made the
//! folders with the release of that format.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use matrixkv::env::real::ReadOnlyDisk;
use matrixkv_base::types::ShardId;
use matrixkv_core::{
    engine::{Engine, Table, shard_of},
    raft::ApplyState,
    store,
};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::support::{Folder, Node, Plan, asked, done, signal, within};

/// Bytes of a block of format 6 with its checksum.
const STRIDE: usize = 8 + 4096;

fn fixture(file: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/stored/format6").join(file)
}

/// The four nodes of a fixture, whose addresses begin with `net`. Their files differ in a setting of the cluster.
fn unpack(folder: &Folder, name: &str, net: &str) -> Vec<Plan> {
    let archive = fixture(&format!("{name}.tar.gz"));
    assert!(Command::new("tar").arg("-xzf").arg(archive).current_dir(&folder.0).status().unwrap().success());
    let hosts = [1, 2, 3, 4].map(|node| format!("{net}.{node}"));
    let mut plans: Vec<_> = hosts[..3].iter().map(|host| Plan::member(&folder.0, host, "", "")).collect();
    plans.push(Plan::store(&folder.0, &hosts[3], &[&hosts[0], &hosts[1], &hosts[2]]));
    for (plan, snapshots) in plans.iter_mut().zip(11..) {
        plan.config += &format!("[prophet.schedule]\nmax-snapshot-count = {snapshots}\n");
        plan.config += "leader-schedule-limit = 0\nresource-schedule-limit = 0\n";
        plan.config += "[replication]\nstore-heartbeat-duration = \"500ms\"\nshard-state-check-duration = \"1s\"\n";
    }
    plans
}

/// A file as it is now, which stays unchanged.
fn open(path: &Path) -> Option<Engine> {
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let _inside = runtime.enter();
    Engine::open(&ReadOnlyDisk::default(), path).ok()
}

/// The rows of all replicas by their group, Prophet's too, if each group's have applied the same entries.
fn caught_up(nodes: &[Node]) -> Option<BTreeMap<ShardId, Vec<ApplyState>>> {
    let mut groups: BTreeMap<_, Vec<ApplyState>> = BTreeMap::new();
    let files = nodes.iter().flat_map(|node| ["store.redb", "prophet.redb"].map(|name| node.plan.data().join(name)));
    for path in files.filter(|path| path.exists()) {
        let engine = open(&path)?;
        let view = engine.view();
        for row in view.scan(Table::Group, &[], &[]).ok()? {
            let shard = shard_of(&row.ok()?.0).unwrap();
            groups.entry(shard).or_default().extend(ApplyState::read(&view, shard).ok()?);
        }
    }
    let is_even = |rows: &Vec<ApplyState>| rows.len() == 3 && rows.iter().all(|row| row.applied == rows[0].applied);
    groups.values().all(is_even).then_some(groups)
}

/// Kills the nodes when all replicas have caught up, and compares them.
fn assert_replicas_are_equal(nodes: Vec<Node>) {
    let mut groups = None;
    within("all replicas have applied the same entries", || {
        nodes.iter().for_each(|node| signal("-STOP", node.pid()));
        groups = caught_up(&nodes);
        nodes.iter().filter(|_| groups.is_none()).for_each(|node| signal("-CONT", node.pid()));
        groups.is_some()
    });
    for (shard, rows) in groups.unwrap() {
        for row in &rows {
            assert_eq!(
                (row.rolling_hash, &row.machine_metadata),
                (rows[0].rolling_hash, &rows[0].machine_metadata),
                "{shard}"
            );
        }
    }
    for node in nodes {
        let log = node.log();
        assert!(log.contains("migrated the data folder") && !log.contains("quarantine"), "{log}");
        let engine = open(&node.kill().data().join("store.redb")).unwrap();
        let found = store::inspect(&engine.view()).unwrap();
        assert_eq!(found.inconsistencies, Vec::<String>::new());
    }
}

/// All keys with their values; `None` while a shard does not serve.
fn scan(node: &Node) -> Option<BTreeMap<String, String>> {
    let answer = node.request("GET", "/scan?limit=10000", b"");
    let page: serde_json::Value = serde_json::from_str(&answer.body).ok().filter(|_| answer.status == 200)?;
    let text = |value: &serde_json::Value| value.as_str().unwrap().to_owned();
    let rows = page["rows"].as_array().unwrap().iter().map(|row| (text(&row["key"]), text(&row["value"])));
    page["next"].is_null().then(|| rows.collect())
}

fn opens_whole(name: &str, net: &str) {
    let folder = Folder::new();
    let mut nodes: Vec<_> = unpack(&folder, name, net).iter().map(Plan::start).collect();
    nodes.iter_mut().for_each(Node::wait_until_ready);
    let expected = fs::read_to_string(fixture(&format!("{name}.json"))).unwrap();
    let expected: BTreeMap<String, Vec<Option<String>>> = serde_json::from_str(&expected).unwrap();
    let mut found = None;
    within("all shards serve", || {
        found = scan(&nodes[2]);
        found.is_some()
    });
    let mut found = found.unwrap();
    for (key, values) in &expected {
        let value = found.remove(key);
        assert!(values.contains(&value), "{key} is {value:?}, and was written as {values:?}");
    }
    assert!(found.is_empty(), "keys that no client wrote: {found:?}");

    // A later write gets another version, and all of today's requests are served.
    let has_first_version = || nodes[0].request("GET", "/kv/empty", b"").head.contains("etag: \"1\"");
    within("an old key has the version 1", has_first_version);
    within("a key gets a lifetime", || nodes[3].request("PUT", "/kv/empty?ttl=1h", b"new").status == 200);
    within("the new value is read", || nodes[0].reads("empty", "new"));
    assert!(!has_first_version());
    within("a setting is changed", || {
        crate::support::ctl(&nodes[0], &["config", "set", "max-pending-peer-count", "17"]).0 == 0
    });
    let settings = done(&nodes[0], &["config", "show"]);
    let line = settings.lines().find(|line| line.contains("max-snapshot-count")).unwrap();
    assert!(["11", "12", "13"].iter().any(|own| line.contains(own)), "a member's file gives the settings: {line}");
    within("the stores have their names", || {
        let stores = asked(&nodes[0], "/stores");
        let is_named = |node: &Node| stores["stores"].as_array().unwrap().iter().any(|s| s["name"] == node.plan.host);
        nodes.iter().all(is_named)
    });
    assert_replicas_are_equal(nodes);
}

#[test]
fn a_cluster_that_was_stopped_opens_whole() {
    needs_linux!();
    opens_whole("clean", "127.46.1");
}

/// The third node lags by writes, splits and a drain. Another one is installing a snapshot.
#[test]
fn a_cluster_that_was_killed_under_load_opens_whole() {
    needs_linux!();
    opens_whole("killed", "127.46.2");
}

/// The file of format 6 with another number in its row `format`. Before format 5 blocks had no checksums.
fn with_format(file: &[u8], format: u64) -> Vec<u8> {
    let mut changed = Vec::new();
    for (number, stored) in file.as_chunks::<STRIDE>().0.iter().enumerate() {
        let (mut sum, mut block) = (stored[..8].to_vec(), stored[8..].to_vec());
        let is_meta = block.windows(6).any(|bytes| bytes == b"format");
        if let Some(at) = block.windows(8).position(|bytes| bytes == 6u64.to_be_bytes()).filter(|_| is_meta) {
            block[at..at + 8].copy_from_slice(&format.to_be_bytes());
            sum = xxh3_64_with_seed(&block, number as u64).to_le_bytes().to_vec();
        }
        changed.extend(sum.into_iter().filter(|_| format >= 5).chain(block));
    }
    changed
}

#[test]
fn a_format_that_cannot_be_read_is_named_with_a_remedy() {
    needs_linux!();
    let folder = Folder::new();
    let plan = unpack(&folder, "clean", "127.46.1").remove(3);
    let path = plan.data().join("store.redb");
    let inspect = || {
        let output = Command::new(env!("CARGO_BIN_EXE_matrixkv")).arg("inspect").arg(plan.data()).output().unwrap();
        assert_eq!(output.status.code(), Some(1));
        String::from_utf8(output.stderr).unwrap()
    };
    let error = inspect();
    assert!(error.contains("data format 6;") && error.contains("migrates the folder when it starts"), "{error}");
    let old = fs::read(&path).unwrap();
    let named = [3, 5, 7, 9].map(|format| (with_format(&old, format), format!("data format {format};"), "ctl load"));
    let damaged = [vec![7; 3 * STRIDE], old[..old.len() / 2].to_vec(), old[..100].to_vec()];
    for (file, what, remedy) in named.into_iter().chain(damaged.map(|file| (file, "store.redb".into(), "damaged"))) {
        fs::write(&path, &file).unwrap();
        for error in [inspect(), plan.start_expecting_failure()] {
            assert!(error.contains(&what) && error.contains(remedy), "{what} {error}");
        }
        assert!(fs::read(&path).unwrap() == file, "{what} the file was changed");
    }
}
