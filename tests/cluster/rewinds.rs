//! `ctl restore` of one prefix of an etcd keyspace, `--rewind`, and the count of etcd's keys in a backup.

use base64::{Engine as _, prelude::BASE64_STANDARD};
use matrixkv_etcd::proto::{
    DELETE, DeleteRangeRequest, DeleteRangeResponse, HeaderResponse, LeaseId, PutRequest, RangeRequest, RequestOp,
    TxnRequest, TxnResponse, WatchResponse,
};
use serde_json::{Value, json};

use crate::{
    etcd::{Client, everything, watch_everything},
    keyspaces::{etcd_address, fails, grant, listed, open_etcd_port, put, with_etcd},
    support::{Folder, Node, done, single, within},
    users::add,
};

fn path(folder: &Folder, name: &str) -> String {
    folder.0.join(name).display().to_string()
}

fn json_of(node: &Node, arguments: &[&str]) -> Value {
    // Messages may follow the result, each as an object of its own.
    serde_json::from_str(done(node, &[&["-o", "json"], arguments].concat()).lines().next().unwrap()).unwrap()
}

/// Returns the counts of a dry run: missing, different, equal, ended and extra keys.
fn preview(node: &Node, arguments: &[&str]) -> [u64; 5] {
    let counts = json_of(node, &[arguments, &["--dry-run"]].concat());
    ["missing", "different", "equal", "ended", "extra"].map(|name| counts[name].as_u64().unwrap())
}

fn delete(client: &Client, key: &str, range_end: &str) {
    let request =
        DeleteRangeRequest { key: key.to_owned().into(), range_end: range_end.to_owned().into(), prev_kv: false };
    client.call::<DeleteRangeResponse>("KV/DeleteRange", &request).unwrap();
}

/// Returns all keys as `key=value`, followed by `@lease` if they have one.
fn pairs(client: &Client) -> String {
    let kvs = client.range(everything()).unwrap().kvs;
    let pairs = kvs.iter().map(|kv| {
        let lease = if kv.lease == 0 { String::new() } else { format!("@{}", kv.lease) };
        format!("{}={}{lease}", str::from_utf8(&kv.key).unwrap(), str::from_utf8(&kv.value).unwrap())
    });
    Vec::from_iter(pairs).join(" ")
}

#[test]
fn a_prefix_of_a_keyspace_is_restored_as_ordinary_writes() {
    let folder = Folder::new();
    let backup = &path(&folder, "backup");
    let node = with_etcd(&folder, "");
    let client = Client::connect(&node, None);
    for lease in [7, 8] {
        grant(&etcd_address(&node), lease);
    }
    for (key, lease) in [("a/changed", 0), ("a/ended", 8), ("a/gone", 0), ("a/leased", 7), ("a/same", 0), ("b", 0)] {
        put(&node, key, b"old", lease);
    }
    done(&node, &["backup", backup]);
    delete(&client, "a/gone", "a/m");
    client.call::<HeaderResponse>("Lease/LeaseRevoke", &LeaseId { id: 8 }).unwrap();
    for key in ["a/changed", "a/later", "b"] {
        put(&node, key, b"new", 0);
    }
    let (_requests, mut stream) = client.0.block_on(client.1.stream("Watch/Watch", &watch_everything())).unwrap();
    let mut next_events = || {
        let response: WatchResponse = client.0.block_on(stream.next()).unwrap().unwrap();
        let events = response.events.iter().map(|event| {
            let sign = if event.kind == DELETE { '-' } else { '+' };
            format!("{sign}{}", str::from_utf8(&event.kv.as_ref().unwrap().key).unwrap())
        });
        Vec::from_iter(events).join(" ")
    };
    assert_eq!(next_events(), "", "the first response confirms the watch");

    let whole = ["restore", backup, "--keyspace", "default"];
    let prefix = [&whole[..], &["--prefix", "a/"]].concat();
    let with = |more: &[&'static str]| [&prefix[..], more].concat();
    assert_eq!(preview(&node, &prefix), [2, 1, 1, 1, 0]);
    assert_eq!(preview(&node, &with(&["--rewind"])), [2, 1, 1, 1, 1]);
    assert_eq!(preview(&node, &[&whole[..], &["--overwrite"]].concat()), [3, 2, 1, 0, 1]);
    assert_eq!(json_of(&node, &["restore", backup, "--dry-run"])["etcd-keys"], 6);

    done(&node, &prefix);
    assert_eq!(next_events(), "+a/gone +a/leased");
    assert_eq!(pairs(&client), "a/changed=new a/gone=old a/later=new a/leased=old@7 a/same=old b=new");
    done(&node, &with(&["--overwrite"]));
    assert_eq!(next_events(), "+a/changed");

    // A key whose lease in the backup has ended is not part of the rewound state.
    put(&node, "a/ended", b"new", 0);
    assert_eq!(next_events(), "+a/ended");
    delete(&client, "a/same", "");
    assert_eq!(next_events(), "-a/same");
    done(&node, &with(&["--rewind"]));
    let (revision, _) = client.keys().unwrap();
    let mut events = next_events();
    if events == "+a/same" {
        events = format!("{events} {}", next_events());
    }
    assert_eq!(events, "+a/same -a/ended -a/later");
    assert_eq!(pairs(&client), "a/changed=old a/gone=old a/leased=old@7 a/same=old b=new");
    done(&node, &with(&["--rewind"]));
    assert_eq!(client.keys().unwrap().0, revision, "a repeated rewind has written");

    done(&node, &[&whole[..], &["--start", "b", "--to-prefix", "copy/"]].concat());
    assert!(pairs(&client).ends_with("b=new copy/b=old"));
    fails(&node, &[&whole[..], &["--prefix", "none/"]].concat(), 4, "none of the");
    fails(&node, &with(&["--keyspace", "other"]), 2, "one keyspace");
}

#[test]
fn many_keys_and_long_values_are_restored_through_a_node_without_an_etcd_port() {
    const KEYS: usize = 2500;
    let folder = Folder::new();
    let backup = &path(&folder, "backup");
    let old = with_etcd(&folder, "");
    let client = Client::connect(&old, None);
    let fill = |client: &Client, prefix: &str| {
        for first in (0..KEYS).step_by(100) {
            let put = |number| PutRequest { key: format!("{prefix}{number:04}").into(), ..PutRequest::default() };
            let op = |number| RequestOp { request_put: Some(put(number)), ..RequestOp::default() };
            let txn = TxnRequest { success: (first..first + 100).map(op).collect(), ..TxnRequest::default() };
            client.call::<TxnResponse>("KV/Txn", &txn).unwrap();
        }
    };
    let contents = |client: &Client| {
        let kvs = client.range(RangeRequest { key: "a/".into(), range_end: "a0".into(), ..everything() }).unwrap().kvs;
        Vec::from_iter(kvs.into_iter().map(|kv| (kv.key, kv.value)))
    };
    fill(&client, "a/");
    for key in ["a/0100+", "a/0101+"] {
        client.put(key, vec![0xfe; 1500 << 10]).unwrap();
    }
    done(&old, &["backup", backup]);
    let saved = contents(&client);

    let new = single(&folder, "");
    let restore = ["restore", backup, "--keyspace", "default", "--prefix", "a/"];
    assert_eq!(preview(&new, &restore), [KEYS as u64 + 2, 0, 0, 0, 0]);
    assert_eq!(listed(&new, &[]), json!([]), "a dry run has written");
    done(&new, &restore);
    let new = open_etcd_port(new.kill());
    let client = Client::connect(&new, None);
    within("it serves etcd's API", || client.keys().is_ok());
    assert!(contents(&client) == saved);

    fill(&client, "a/1000/");
    done(&new, &[&restore[..], &["--rewind"]].concat());
    assert!(contents(&client) == saved);
}

#[test]
fn a_delayed_write_of_a_restore_undoes_nothing() {
    let folder = Folder::new();
    let node = with_etcd(&folder, "");
    let client = Client::connect(&node, None);
    let post = |path, body: &Value| {
        let answer = node.request("POST", path, body.to_string().as_bytes());
        (answer.status, serde_json::from_str::<Value>(&answer.body).unwrap())
    };
    let (_, page) = post("/keyspaces/read", &json!({ "keyspace": "default", "start": "", "end": "", "leases": [] }));
    let change = |key: &str, lease: i64| json!({ "key": BASE64_STANDARD.encode(key), "value": "b2xk", "lease": lease });
    let write = |changes: Value| json!({ "keyspace": "default", "generation": page["generation"], "revision": page["revision"], "changes": changes });
    let request = write(json!([change("a", 0), change("b", 0)]));
    assert_eq!(post("/keyspaces/write", &request).1["skipped"], json!([]));
    delete(&client, "a", "");
    assert_eq!(post("/keyspaces/write", &request).1["skipped"], json!([BASE64_STANDARD.encode("a")]));

    assert_eq!(post("/keyspaces/write", &write(json!([change("c", 9)]))).1["stale"], true);
    let no_value = json!({ "key": "Yg==", "lease": 0 });
    for changes in [json!([change("d", 0), change("c", 0)]), json!([change("", 0)]), json!([no_value])] {
        assert_eq!(post("/keyspaces/write", &write(changes.clone())).0, 400, "{changes}");
    }
    assert_eq!(pairs(&client), "b=old");
    done(&node, &["etcd", "delete", "default", "--yes"]);
    within("the old history is refused", || post("/keyspaces/write", &request).1["stale"] == true);
}

#[test]
fn a_rewind_makes_plain_keys_equal_to_the_backup() {
    let folder = Folder::new();
    let [backup, per_shard] = &["backup", "per-shard"].map(|name| path(&folder, name));
    let node = with_etcd(&folder, "");
    put(&node, "etcd", b"stays", 0);
    for key in ["a", "m/changed", "m/gone"] {
        assert!(node.writes(key, "old"));
    }
    done(&node, &["backup", backup]);
    done(&node, &["backup", per_shard, "--per-shard"]);
    done(&node, &["delete", "m/gone"]);
    for key in ["a", "m/changed", "m/later", "z/later"] {
        assert!(node.writes(key, "new"));
    }
    let before = done(&node, &["scan"]);

    fails(&node, &["restore", backup, "--rewind"], 2, "--prefix");
    fails(&node, &["restore", backup, "--rewind", "--keyspace", "default"], 2, "--prefix");
    fails(&node, &["restore", backup, "--rewind", "--prefix", "m/", "--to-prefix", "n/"], 2, "--to-prefix");
    fails(&node, &["restore", per_shard, "--rewind", "--prefix", "m/"], 1, "per shard");
    let other = single(&folder, "");
    assert!(other.writes("z/own", "1"));
    fails(&other, &["restore", backup, "--rewind", "--prefix", "z/"], 1, "another cluster");
    assert!(other.reads("z/own", "1"));
    assert_eq!(preview(&node, &["restore", backup, "--rewind", "--start", "m"]), [1, 1, 0, 0, 2]);
    assert_eq!(done(&node, &["scan"]), before);

    done(&node, &["restore", backup, "--rewind", "--prefix", "z/"]);
    assert!(node.has_nothing_at("z/later") && node.reads("m/later", "new"));
    // This range has no end, so it includes the rows of the keyspace.
    done(&node, &["restore", backup, "--rewind", "--start", "m"]);
    assert_eq!(done(&node, &["scan"]), "a\tnew\nm/changed\told\nm/gone\told\n");
    assert_eq!(pairs(&Client::connect(&node, None)), "etcd=stays");
}

#[test]
fn a_rewind_is_refused_beyond_the_permissions_of_its_user_and_reports_an_empty_selection() {
    let folder = Folder::new();
    let backup = &path(&folder, "backup");
    let node = with_etcd(&folder, "");
    assert!(node.writes("jobs/1", "old"));
    done(&node, &["backup", backup]);
    assert!(node.writes("jobs/2", "new") && node.writes("jobs0", "new"));
    fails(&node, &["restore", backup, "--rewind", "--prefix", "jbos/"], 4, "neither the backup nor the cluster");

    let admin = add(None, &node, &["root", "--role", "admin"]);
    let app = &add(Some(&admin), &node, &["app", "--write", "jobs/"]);
    let rewind = |prefix| ["--token", app, "restore", backup, "--rewind", "--prefix", prefix];
    fails(&node, &rewind("jobs"), 1, "needs the permissions for all selected keys");
    assert!(done(&node, &rewind("jobs/")).contains("1 keys are deleted"));
}

#[test]
fn only_an_administrator_restores_a_prefix_of_a_keyspace() {
    let folder = Folder::new();
    let backup = &path(&folder, "backup");
    let node = with_etcd(&folder, "");
    put(&node, "a/1", b"old", 0);
    done(&node, &["backup", backup]);
    delete(&Client::connect(&node, None), "a/1", "");
    let root = add(None, &node, &["root", "--role", "admin"]);
    let shop = add(Some(&root), &node, &["shop", "--write", "a/"]);
    done(&node, &["--token", &root, "etcd", "give", "shop"]);
    let restore = |token| ["--token", token, "restore", backup, "--keyspace", "default", "--prefix", "a/"];
    fails(&node, &restore(&shop), 1, "admin");
    done(&node, &restore(&root));
    assert_eq!(pairs(&Client::login(&node, "shop", &shop).unwrap()), "a/1=old");
}

#[test]
fn backups_count_the_keys_of_keyspaces() {
    let folder = Folder::new();
    let series = &path(&folder, "series");
    let node = with_etcd(&folder, "");
    let client = Client::connect(&node, None);
    grant(&etcd_address(&node), 7);
    for (key, lease) in [("a", 0), ("a", 0), ("b", 7), ("c", 0), ("d", 0)] {
        put(&node, key, b"", lease);
    }
    delete(&client, "d", "");
    assert!(done(&node, &["backup", series, "--keep", "1"]).contains("3 keys of"));
    let first = json_of(&node, &["backups", series])["backups"][0].clone();
    assert_eq!((&first["keys"], &first["etcd-keys"]), (&json!(0), &json!(3)));
    assert!(done(&node, &["backups", series]).contains("| 3 "));
    assert_eq!(json_of(&node, &["backup", first["path"].as_str().unwrap(), "--verify"])["etcd-keys"], 3);

    // The backup of the emptied keyspace must not displace the last one with keys.
    delete(&client, "a", "z");
    fails(&node, &["backup", series, "--keep", "1"], 0, "the last backup has only 0 keys");
    assert_eq!(json_of(&node, &["backups", series])["backups"][0], first);
}
