//! `ctl` and the keyspaces of the etcd layer: backups, restores, imports, inheritance and deletion.

use std::{
    fs,
    io::{Read, Write, copy},
    net::{TcpListener, TcpStream},
    thread,
};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use matrixkv_etcd::proto::WatchResponse;
use serde_json::{Value, json};

use crate::{
    etcd::{Client, watch_everything},
    members::three,
    support::{Folder, Line, Node, Plan, asked, ctl, done, next_host, signal, single, within},
    users::add,
    watch_http::metric,
};

pub fn etcd_address(node: &Node) -> String {
    node.plan.address_at(2479)
}

/// A ready node whose port for etcd's clients nobody has called.
pub fn open_etcd_port(plan: Plan) -> Node {
    let config = format!("{}\n[etcd]\naddr = \"{}:2479\"\n", plan.config, plan.host);
    let mut node = Plan { config, ..plan }.start();
    node.wait_until_ready();
    node
}

fn start_with_etcd(plan: Plan) -> Node {
    let node = open_etcd_port(plan);
    within("it serves etcd's API", || call(&etcd_address(&node), "kv/range", json!({ "key": "AA==" })).is_ok());
    node
}

pub fn with_etcd(folder: &Folder, before: &str) -> Node {
    start_with_etcd(Plan::member(&folder.0, &next_host(), "", before))
}

/// A call of the JSON gateway.
pub fn call(address: &str, path: &str, body: Value) -> Result<Value, String> {
    let (mut line, body) = (Line::open(address), body.to_string());
    line.send(
        format!("POST /v3/{path} HTTP/1.1\r\nhost: x\r\ncontent-length: {}\r\n\r\n{body}", body.len()).as_bytes(),
    );
    let answer = line.answer();
    if answer.status == 200 { Ok(serde_json::from_str(&answer.body).unwrap()) } else { Err(answer.body) }
}

pub fn put(node: &Node, key: &str, value: &[u8], lease: i64) {
    let [key, value] = [key.as_bytes(), value].map(|bytes| BASE64_STANDARD.encode(bytes));
    call(&etcd_address(node), "kv/put", json!({ "key": key, "value": value, "lease": lease })).unwrap();
}

pub fn grant(address: &str, id: i64) {
    call(address, "lease/grant", json!({ "ID": id, "TTL": 600 })).unwrap();
}

/// The revision, and all keys with theirs.
pub fn contents(node: &Node) -> Result<(i64, Value), String> {
    let all = call(&etcd_address(node), "kv/range", json!({ "key": "AA==", "range_end": "AA==" }))?;
    Ok((all["header"]["revision"].as_str().unwrap().parse().unwrap(), all["kvs"].clone()))
}

/// Waits until the node has dropped its cache of the keyspace.
fn serves(node: &Node, revision: i64, keys: &Value) {
    within("it serves the new contents", || contents(node).is_ok_and(|found| found == (revision, keys.clone())));
}

pub fn listed(node: &Node, more: &[&str]) -> Value {
    serde_json::from_str::<Value>(&done(node, &[more, &["-o", "json", "etcd", "list"]].concat())).unwrap()["keyspaces"]
        .clone()
}

pub fn fails(node: &Node, arguments: &[&str], code: i32, why: &str) {
    let (actual, out, error) = ctl(node, arguments);
    assert!(actual == code && error.contains(why), "{arguments:?}: {actual}: {out}{error}");
}

/// Revoking the lease 7 removes the key `leased`.
fn has_lease(node: &Node) {
    let address = etcd_address(node);
    assert_eq!(call(&address, "lease/timetolive", json!({ "ID": 7 })).unwrap()["grantedTTL"], "600");
    call(&address, "lease/revoke", json!({ "ID": 7 })).unwrap();
    assert!(!contents(node).unwrap().1.to_string().contains(&BASE64_STANDARD.encode("leased")));
}

#[test]
fn a_restore_brings_a_keyspace_back_wholly_or_not_at_all() {
    let folder = Folder::new();
    let paths = ["full", "increment", "per-shard"].map(|name| folder.0.join(name).display().to_string());
    let [full, increment, per_shard] = paths.each_ref().map(String::as_str);
    let old = with_etcd(&folder, "");
    assert!(old.writes("plain", "1"));
    put(&old, "long", &[0xfe; 300 << 10], 0);
    assert!(done(&old, &["backup", full]).contains("2 keys of"));
    grant(&etcd_address(&old), 7);
    put(&old, "leased", b"2", 7);
    assert!(done(&old, &["backup", increment, "--since", full]).contains("keyspaces"));
    fails(&old, &["backup", per_shard, "--per-shard"], 0, "leaves out the keyspaces");
    let (revision, keys) = contents(&old).unwrap();

    let new = single(&folder, "");
    fails(&new, &["restore", per_shard], 0, "leaves out the keyspaces");
    fails(&new, &["restore", increment, "--start", "a"], 0, "only a whole restore");
    assert_eq!((listed(&new, &[]), done(&new, &["scan"])), (json!([]), "plain\t1\n".into()));
    assert!(done(&new, &["restore", increment, "--overwrite"]).contains("1 of 1 keys"));
    let new = start_with_etcd(new.kill());
    serves(&new, revision + 1_000_000_000, &keys);
    has_lease(&new);

    // A keyspace that is in use stays, and counts as keys of its cluster.
    done(&old, &["delete", "plain"]);
    fails(&old, &["restore", full], 1, "the cluster has keys");
    fails(&old, &["restore", full, "--overwrite"], 1, "is in use");
    fails(&old, &["etcd", "delete", "default"], 1, "--yes");
    fails(&old, &["etcd", "delete", "other", "--yes"], 4, "no keyspace");
    assert_eq!(contents(&old).unwrap(), (revision, keys.clone()));
    done(&old, &["etcd", "delete", "default", "--yes"]);
    serves(&old, 1, &Value::Null);
    done(&old, &["restore", increment, "--overwrite"]);
    serves(&old, revision + 1_000_000_000, &keys);
    // A watcher from between two restores of one backup must not find its revision again.
    done(&old, &["etcd", "delete", "default", "--yes"]);
    done(&old, &["restore", increment, "--overwrite"]);
    serves(&old, revision + 2_000_000_000, &keys);

    // One keyspace comes back beside plain keys that are newer than the backup.
    assert!(old.writes("plain", "newer"));
    put(&old, "later", b"3", 0);
    fails(&old, &["restore", increment, "--keyspace", "other"], 1, "it has default");
    fails(&old, &["restore", increment, "--keyspace", "default"], 1, "is in use");
    done(&old, &["restore", increment, "--keyspace", "default", "--overwrite"]);
    serves(&old, revision + 3_000_000_001, &keys);
    assert!(old.reads("plain", "newer"));
}

#[test]
fn a_watcher_whose_node_has_missed_a_restore_is_told_the_restored_revision() {
    let folder = Folder::new();
    let backup = folder.0.join("backup").display().to_string();
    let nodes = Vec::from_iter(three(&folder).into_iter().map(|node| start_with_etcd(node.kill())));
    let [tool, _, paused] = &nodes[..] else { unreachable!("there are three") };
    let insist_on_put = |key| within("it is written", || Client::connect(tool, None).put(key, "").is_ok());
    insist_on_put("before");
    done(tool, &["backup", &backup]);
    let client = Client::connect(paused, None);
    let (_requests, mut events) = client.0.block_on(client.1.stream("Watch/Watch", &watch_everything())).unwrap();
    let mut responses = std::iter::repeat_with(|| client.0.block_on(events.next::<WatchResponse>()).unwrap().unwrap());
    assert!(responses.next().unwrap().created);

    // A node that sees the keyspace closed ends the whole stream.
    signal("-STOP", paused.pid());
    let restored = done(tool, &["restore", &backup, "--keyspace", "default", "--overwrite"]);
    insist_on_put("after");
    signal("-CONT", paused.pid());
    let end = responses.find(|response| response.canceled).unwrap();
    assert!(restored.contains(&format!("revision {}\n", end.compact_revision)), "{restored}: {end:?}");
}

/// Relays one connection to `source`, and calls `change` before the first value `trigger` passes.
fn relay(source: &Node, change: impl FnOnce(&str) + Send + 'static) -> String {
    let (listener, target) = (TcpListener::bind((next_host(), 0)).unwrap(), etcd_address(source));
    let address = listener.local_addr().unwrap().to_string();
    thread::spawn(move || {
        let (mut client, mut server) = (listener.accept().unwrap().0, TcpStream::connect(&target).unwrap());
        let mut ends = (client.try_clone().unwrap(), server.try_clone().unwrap());
        thread::spawn(move || copy(&mut ends.0, &mut ends.1));
        let (mut buffer, mut change) = ([0; 4096], Some(change));
        while let Ok(bytes @ 1..) = server.read(&mut buffer) {
            if let Some(change) = change.take_if(|_| buffer[..bytes].windows(7).any(|text| text == b"trigger")) {
                change(&target);
            }
            if client.write_all(&buffer[..bytes]).is_err() {
                break;
            }
        }
    });
    address
}

#[test]
fn an_import_keeps_revisions_and_leases_or_serves_nothing() {
    needs_linux!();
    let folder = Folder::new();
    let limits = "[limits]\nkey-bytes-max = 100\nvalue-bytes-max = \"1MB\"";
    let (source, target) = (with_etcd(&folder, ""), with_etcd(&folder, limits));
    let from = format!("http://{}", etcd_address(&source));
    let import = ["etcd", "import", "--from", &from];
    grant(&etcd_address(&source), 7);
    put(&source, "a", b"trigger", 0);
    put(&source, "leased", b"1", 7);
    (0..20).for_each(|number| put(&source, &format!("k{}", number % 18), b"2", 0));

    let changes: [fn(&str); 3] = [
        |address| grant(address, 8),
        |address| drop(call(address, "kv/put", json!({ "key": "eg==", "lease": 7 })).unwrap()),
        // Its lease lives on.
        |address| drop(call(address, "kv/deleterange", json!({ "key": "eg==" })).unwrap()),
    ];
    for change in changes {
        fails(&target, &["etcd", "import", "--from", &relay(&source, change)], 1, "has changed");
        assert_eq!(listed(&target, &[])[0]["state"], "closed");
        within("it serves nothing", || contents(&target).is_err());
    }
    put(&source, "long", &[1; 1100 << 10], 0);
    fails(&target, &import, 1, "the row of long is refused");
    let long_key = "b".repeat(73);
    put(&source, &long_key, b"", 0);
    fails(&target, &import, 1, "needs a limits.key-bytes-max of 101");
    // The next import must not keep the rows of those that have failed.
    for key in ["long", &long_key, "a"] {
        call(&etcd_address(&source), "kv/deleterange", json!({ "key": BASE64_STANDARD.encode(key) })).unwrap();
    }

    assert!(done(&target, &import).contains("19 keys and 2 leases"));
    let (revision, keys) = contents(&source).unwrap();
    serves(&target, revision, &keys);
    let row = &listed(&target, &[])[0];
    let shown = json!([row["name"], row["user"], row["revision"], row["compacted"], row["state"]]);
    assert_eq!(shown, json!(["default", null, revision, revision, "serving"]));
    fails(&target, &import, 1, "is in use");
    has_lease(&target);

    let root = add(None, &target, &["root", "--role", "admin"]);
    let as_root = |arguments: &[&'static str]| [&["--token", root.as_str()], arguments].concat();
    for user in ["first", "second"] {
        add(Some(&root), &target, &[user]);
    }
    let import_for = |user| [&as_root(&[])[..], &import, &["--user", user]].concat();
    done(&target, &import_for("second"));
    fails(&target, &as_root(&["etcd", "give", "second"]), 1, "has a keyspace in use");
    fails(&target, &as_root(&["etcd", "give", "third"]), 4, "no user");
    done(&target, &as_root(&["etcd", "give", "first"]));
    fails(&target, &as_root(&["etcd", "give", "root"]), 1, "belongs to first");
    fails(&target, &import_for("first"), 1, "the keyspace default is in use");

    let (backup, restored) = (folder.0.join("backup").display().to_string(), single(&folder, ""));
    done(&target, &["--token", &root, "backup", &backup]);
    done(&restored, &["restore", &backup]);
    let all = listed(&restored, &["--token", &root]);
    assert_eq!([&all[0]["user"], &all[1]["name"], &all[1]["state"]], ["first", "second", "serving"]);
}

#[test]
fn leases_may_end_at_the_source_of_an_import() {
    needs_linux!();
    let folder = Folder::new();
    let (source, target) = (with_etcd(&folder, ""), with_etcd(&folder, ""));
    grant(&etcd_address(&source), 7);
    put(&source, "a", b"trigger", 0);
    put(&source, "leased", b"1", 7);
    let from = relay(&source, |address| drop(call(address, "lease/revoke", json!({ "ID": 7 })).unwrap()));
    assert!(done(&target, &["etcd", "import", "--from", &from]).contains("2 keys and 1 leases"));
    let (revision, keys) = contents(&source).unwrap();
    serves(&target, revision, &keys);
}

#[test]
fn a_restore_closes_a_keyspace_before_its_user_can_sign_in() {
    let (folder, keys) = (Folder::new(), 20_000);
    let [rows, backup] = ["rows", "backup"].map(|name| folder.0.join(name).display().to_string());
    let old = with_etcd(&folder, "");
    fs::write(&rows, String::from_iter((0..keys).map(|number| format!("plain/{number}\tv\n")))).unwrap();
    done(&old, &["load", &rows]);
    let token = add(None, &old, &["root", "--role", "admin"]);
    Client::login(&old, "root", &token).unwrap().put("own", "").unwrap();
    done(&old, &["--token", &token, "backup", &backup]);

    let new = with_etcd(&folder, "");
    thread::scope(|scope| {
        scope.spawn(|| done(&new, &["restore", &backup]));
        let mut first = None;
        within("the user is served", || {
            first = Client::login(&new, "root", &token).and_then(|client| client.keys()).ok();
            first.is_some()
        });
        assert_eq!(first, Some((1_000_000_002, "own".into())));
    });

    // A user who has inherited `default` gets no second keyspace, on which the nodes could disagree.
    let other = with_etcd(&folder, "");
    let token = add(None, &other, &["root", "--role", "admin"]);
    let client = Client::login(&other, "root", &token).unwrap();
    let (_requests, mut events) = client.0.block_on(client.1.stream("Watch/Watch", &watch_everything())).unwrap();
    done(&other, &["--token", &token, "etcd", "give", "root"]);
    fails(&other, &["--token", &token, "restore", &backup, "--keyspace", "root"], 1, "has only one");
    let end = std::iter::repeat_with(|| client.0.block_on(events.next::<WatchResponse>())).find_map(Result::err);
    assert!(end.unwrap().message.contains("has got the keyspace default"));
}

#[test]
fn an_operator_sees_the_figures_of_a_keyspace() {
    let folder = Folder::new();
    let node = with_etcd(&folder, "");
    grant(&etcd_address(&node), 7);
    (0..3).for_each(|_| put(&node, "a", &[1; 100_000], 0));
    let client = Client::connect(&node, None);
    let (_requests, _events) = client.0.block_on(client.1.stream("Watch/Watch", &watch_everything())).unwrap();
    let name = asked(&node, "/stores")["stores"][0]["name"].clone();
    // Each event has the value before it too.
    within("all figures are right", || {
        let row = &listed(&node, &[])[0];
        let [keys, history] =
            ["key-bytes", "history-bytes"].map(|figure| row[figure].as_u64().map(|bytes| bytes / 1000));
        json!([keys, history, row["leases"], row["watchers"], row["lag"], row["sequencer"]])
            == json!([100, 500, 1, 1, 0, name])
    });
    let of = |name: &str| metric(&node, &format!("matrixkv_etcd_{name}{{keyspace=\"default\"}}"));
    assert_eq!(["revision", "leases", "watchers", "sequencer", "lag"].map(of), [4, 1, 1, 1, 0]);
    assert_eq!(["key_bytes", "history_bytes"].map(|name| of(name) / 1000), [100, 500]);
    let status = call(&etcd_address(&node), "maintenance/status", json!({})).unwrap();
    assert!(
        status["dbSize"].as_str().unwrap().starts_with("600") && status["dbSize"] == status["dbSizeInUse"],
        "{status}"
    );
}

#[test]
fn the_list_of_members_has_a_dead_node_that_was_never_asked() {
    let folder = Folder::new();
    let first = open_etcd_port(Plan::member(&folder.0, &next_host(), "", ""));
    let second = open_etcd_port(Plan::store(&folder.0, &next_host(), &[&first.plan.host]));
    let url = format!("http://{}", etcd_address(&second));
    // The store's record changes once more with its first heartbeat, and the next one shows that it has arrived.
    let heard = || asked(&first, "/stores")["stores"][1]["shard-count"].as_u64() > Some(0);
    within("the second node has a replica", heard);
    second.kill();
    let members = call(&etcd_address(&first), "cluster/member/list", json!({})).unwrap()["members"].take();
    assert_eq!(members[1]["clientURLs"], json!([url]), "{members}");
}
