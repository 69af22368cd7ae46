//! The range of the etcd layer: ordinary keys until it is reserved, and out of every client's reach from then on.

use std::{fs, thread};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use matrixkv::client::key_path;
use matrixkv_etcd::rows::{RESERVED_RANGE_START, RowKeyBuilder};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};

use crate::{
    batches::batch,
    keyspaces::{call, contents, etcd_address, fails, listed, open_etcd_port, with_etcd},
    redis,
    security::matrixkv,
    support::{Answer, Folder, Line, Node, Plan, asked, done, next_host, single, within},
    users::add,
    watch_http::{Stream, bearer, send},
};

const OPT_IN: &str = "etcd-rows: true\r\n";

fn secret_key() -> Vec<u8> {
    RowKeyBuilder::for_keyspace("").current_value_key(b"secret").into()
}

fn transact(node: &Node, head: &str, mut step: Value) -> Answer {
    step["key-base64"] = BASE64_STANDARD.encode(secret_key()).into();
    send(node, "POST /txn", head, &json!({ "then": [step] }).to_string()).answer()
}

/// Reserves the range if it is free, and writes a row into it.
fn write_secret(node: &Node) -> Answer {
    transact(node, OPT_IN, json!({ "op": "set", "value": "secret" }))
}

fn has_secret(node: &Node) -> bool {
    transact(node, OPT_IN, json!({ "op": "get" })).body.contains(r#""value":"secret""#)
}

fn ask_redis(node: &Node, command: &str) -> String {
    let key: String = secret_key().iter().map(|byte| format!("\\x{byte:02x}")).collect();
    redis::connect(node).ask(&command.replace("$KEY", &format!("\"{key}\"")))
}

fn query(key: &[u8]) -> String {
    utf8_percent_encode(&BASE64_STANDARD.encode(key), NON_ALPHANUMERIC).to_string()
}

#[test]
fn its_keys_are_ordinary_ones_until_it_is_reserved() {
    let folder = Folder::new();
    let node = redis::start(&folder);
    let mut watch = Stream::open(&node, "");
    assert_eq!(node.request("PUT", &key_path(&secret_key()), b"own").status, 200);
    assert_eq!(ask_redis(&node, "GET $KEY"), redis::text("own"));
    assert_eq!(asked(&node, "/scan")["rows"][0]["value"], "own");
    assert_eq!(ask_redis(&node, "DBSIZE"), ":1\r\n");
    assert!(asked(&node, "/export")["rows"].as_str().unwrap().ends_with("\town\n"));
    let refused = write_secret(&node);
    assert!(refused.status == 400 && refused.body.contains("move it"), "{refused:?}");

    assert_eq!(ask_redis(&node, "FLUSHALL"), "+OK\r\n");
    assert_eq!(ask_redis(&node, "DBSIZE"), ":0\r\n");
    let [put, all, deleted] = watch.next();
    assert!(put.ends_with("secret=own") && deleted.ends_with("secret"), "{put} {deleted}");
    assert_eq!(all, "delete-range ..");
    assert_eq!(write_secret(&node).status, 200);
}

#[test]
fn no_client_sees_or_writes_it() {
    let folder = Folder::new();
    let mut node = redis::start(&folder);
    assert!(node.writes("a", "1"));
    assert_eq!(write_secret(&node).status, 200);
    let boundary = json!({ "key-base64": BASE64_STANDARD.encode(secret_key()) }).to_string();
    assert_eq!(node.request("POST", "/presplit", boundary.as_bytes()).status, 200);

    let path = key_path(&secret_key());
    let scans = |query: &str, node: &Node| {
        let page = asked(node, &format!("/scan?{query}"));
        assert!(page["rows"].as_array().unwrap().len() == 1 && page["next"].is_null(), "{query}: {page}");
        assert!(page["next-base64"].is_null(), "{query}: {page}");
    };
    // Each of these is the first request after a start, when the node has not learnt of the reservation yet.
    let first_requests: [&dyn Fn(&Node); 10] = [
        &|node| scans("limit=2", node),
        &|node| scans("consistent=true", node),
        &|node| scans(&format!("cut={}", begin_cut(node)), node),
        &|node| scans("reverse=true", node),
        &|node| scans("reverse=true&consistent=true", node),
        &|node| scans(&format!("reverse=true&cut={}", begin_cut(node)), node),
        &|node| assert_eq!(ask_redis(node, "DBSIZE"), ":1\r\n"),
        &|node| exports("", node),
        &|node| assert_eq!(node.request("PUT", &path, b"x").status, 403),
        &|node| assert_eq!(ask_redis(node, "FLUSHALL"), "+OK\r\n"),
    ];
    for request in first_requests {
        node = node.kill().start();
        node.wait_until_ready();
        request(&node);
    }

    assert!(node.writes("a", "1"));
    exports(&format!("cut={}", begin_cut(&node)), &node);
    assert_eq!(asked(&node, &format!("/scan?start-base64={}", query(RESERVED_RANGE_START)))["rows"], json!([]));
    let part = json!({ "op": "get", "key-base64": BASE64_STANDARD.encode(secret_key()) });
    for answer in [
        node.request("GET", &path, b""),
        node.request("DELETE", &path, b""),
        send(&node, &format!("GET {path}"), OPT_IN, "").answer(),
        node.request("GET", &format!("/watch?prefix-base64={}", query(RESERVED_RANGE_START)), b""),
        transact(&node, "", json!({ "op": "get" })),
        transact(&node, "", json!({ "op": "delete" })),
    ] {
        assert!(answer.status == 403 && answer.body.contains("reserved"), "{answer:?}");
    }
    assert_eq!(batch(&node, "", &[part])[0]["status"], 403);
    for command in ["GET $KEY", "MGET a $KEY", "MSET a 2 $KEY 2", "WATCH $KEY", "INCRBYFLOAT $KEY 1", "RENAME $KEY b"] {
        let reply = ask_redis(&node, command);
        assert!(reply.starts_with('-') && reply.contains("reserved"), "{command}: {reply}");
    }
    let reply = ask_redis(&node, r#"EVAL "return redis.call('get', KEYS[1])" 1 $KEY"#);
    assert!(reply.starts_with('-') && reply.contains("reserved"), "{reply}");
    assert_eq!(Stream::open(&node, "list=true").next(), ["row a=1", "listed"]);
    assert_eq!(node.request("POST", "/delete-range", br#"{"all":true}"#).status, 200);
    assert!(has_secret(&node));
    assert!(!done(&node, &["top", "--once"]).contains("secret"));

    let root = add(None, &node, &["root", "--role", "admin"]);
    let client = add(Some(&root), &node, &["client", "--write", ""]);
    let status = |token: &str, head: &str| transact(&node, &(bearer(token) + head), json!({ "op": "get" })).status;
    assert_eq!([status(&root, ""), status(&client, ""), status(&client, OPT_IN)], [403; 3]);
    assert_eq!(status(&root, OPT_IN), 200);
}

fn begin_cut(node: &Node) -> String {
    let answer: Value = serde_json::from_str(&node.request("POST", "/cuts", b"").body).unwrap();
    answer["cut"].as_str().unwrap().to_owned()
}

/// The export has the key `a`, and ends there.
fn exports(query: &str, node: &Node) {
    let page = asked(node, &format!("/export?{query}"));
    assert!(page["rows"] == "a\t1\n" && page["end"] == "" && page["next"].is_null(), "{page}");
}

#[test]
fn a_watch_that_is_older_than_the_reservation_sees_nothing_of_it() {
    let folder = Folder::new();
    let node = redis::start(&folder);
    let mut watch = Stream::open(&node, "");
    assert!(node.writes("a", "1"));
    assert_eq!(write_secret(&node).status, 200);
    assert!(node.writes("b", "2"));
    assert_eq!(watch.next(), ["a=1", "b=2"]);
    let mut resumed = Stream::resume(&node, &watch.token());
    assert_eq!(write_secret(&node).status, 200);
    assert!(node.writes("c", "3"));
    assert_eq!([watch.next(), resumed.next()], [["c=3"]; 2]);
}

/// The end of a ring of SHA-256 hashes.
const LAST_HASH: &[u8] = &[0xff; 32];

fn with_unused_port(folder: &Folder) -> Node {
    open_etcd_port(Plan::member(&folder.0, &next_host(), "", ""))
}

fn read_by_etcd(node: &Node) -> Result<Value, String> {
    call(&etcd_address(node), "kv/range", json!({ "key": "AA==" }))
}

fn probe(node: &Node) {
    for path in ["/version", "/livez", "/health", "/readyz"] {
        let mut line = Line::open(&etcd_address(node));
        line.send(format!("GET {path} HTTP/1.1\r\nhost: x\r\n\r\n").as_bytes());
        assert_eq!(line.answer().status, 200, "{path}");
    }
    let ask = |path| call(&etcd_address(node), path, json!({})).unwrap();
    let status = ask("maintenance/status");
    assert!(status["header"]["revision"] == "1" && status["leader"] == status["header"]["member_id"], "{status}");
    assert_eq!(ask("cluster/member/list")["members"].as_array().unwrap().len(), 1);
    ask("maintenance/alarm");
    done(node, &["etcd", "list"]);
}

#[test]
fn an_open_port_and_its_probes_reserve_nothing() {
    let folder = Folder::new();
    let (node, path) = (with_unused_port(&folder), key_path(LAST_HASH));
    probe(&node);
    assert_eq!(asked(&node, "/scan")["rows"], json!([]));
    assert_eq!(node.request("PUT", &path, b"last").status, 200);
    probe(&node);
    assert!(read_by_etcd(&node).unwrap_err().contains("move it"));
    assert!(node.request("GET", &path, b"").is(200, "last"));

    assert_eq!(node.request("DELETE", &path, b"").status, 200);
    call(&etcd_address(&node), "lease/leases", json!({})).unwrap();
    assert_eq!(node.request("PUT", &path, b"last").status, 403);
    probe(&node);
}

/// The simulator tries more orders, in `plain_writes_race_with_the_reservation`.
#[test]
fn the_reservation_hides_no_write_that_races_with_it() {
    let folder = Folder::new();
    let (node, path) = (with_unused_port(&folder), key_path(LAST_HASH));
    assert_eq!(node.request("PUT", &path, b"last").status, 200);
    thread::scope(|scope| {
        scope.spawn(|| within("the range is reserved", || (0..100).any(|_| read_by_etcd(&node).is_ok())));
        loop {
            // With 504 the reservation has followed this deletion at once.
            let deletion = node.request("DELETE", &path, b"");
            assert!([200, 504].contains(&deletion.status), "an acknowledged key is out of reach: {deletion:?}");
            let put = node.request("PUT", &path, b"last");
            if put.status != 200 {
                return assert!([403, 504].contains(&put.status), "{put:?}");
            }
        }
    });
}

#[test]
fn a_load_of_rescued_rows_reserves_the_range_only_for_a_keyspace_in_use() {
    let folder = Folder::new();
    let file = folder.0.join("rows").display().to_string();
    let rescue = |node: Node| {
        let plan = node.stop();
        fs::write(&file, matrixkv(&["inspect", plan.data().to_str().unwrap(), "--rows"]).stdout).unwrap();
        assert!(fs::read_to_string(&file).unwrap().contains("reserved for the etcd layer"));
        plan
    };
    let old = with_etcd(&folder, "");
    assert!(old.writes("plain", "1"));
    let old = rescue(old);
    let (unreserved, reserved) = (single(&folder, ""), with_etcd(&folder, ""));
    for new in [&unreserved, &reserved] {
        assert!(done(new, &["load", &file]).contains("1 of 1 keys") && new.reads("plain", "1"));
    }

    let mut old = old.start();
    old.wait_until_ready();
    call(&etcd_address(&old), "kv/put", json!({ "key": "YQ==" })).unwrap();
    rescue(old);
    assert!(done(&unreserved, &["load", &file]).contains("the etcd keyspace default is restored"));
    assert_eq!(done(&unreserved, &["scan"]), "plain\t1\n");
    done(&reserved, &["load", &file]);
    within("it serves the key", || contents(&reserved).is_ok_and(|(_, keys)| keys[0]["key"] == "YQ=="));
    fails(&reserved, &["load", &file], 1, "is in use");
}

#[test]
fn the_rows_of_a_keyspace_stay_hidden_and_listed_without_the_reservation() {
    let folder = Folder::new();
    let node = with_etcd(&folder, "");
    call(&etcd_address(&node), "kv/put", json!({ "key": "YQ==" })).unwrap();
    // So does a recovery in which the shard of that row starts empty.
    let lose_reservation = |node: &Node| {
        let body = json!({ "then": [{ "op": "delete", "key-base64": BASE64_STANDARD.encode(RESERVED_RANGE_START) }] });
        let answer = send(node, "POST /txn", OPT_IN, &body.to_string()).answer();
        assert_eq!(answer.status, 200, "{}", answer.body);
    };
    lose_reservation(&node);
    assert_eq!(listed(&node, &[])[0]["revision"], 2);
    lose_reservation(&node);
    let plan = node.stop();
    let mut node = Plan { config: plan.config.split("[etcd]").next().unwrap().into(), ..plan }.start();
    node.wait_until_ready();
    assert_eq!(done(&node, &["scan"]), "");
}
