//! Keyspaces of etcd's API in a cluster that comes back from snapshots of its volumes.

use std::{collections::BTreeSet, fs, net::TcpStream, process::Command};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::Bytes;
use matrixkv_etcd::{
    Code, Message, Status,
    proto::*,
    rows::{self, Head, LogRow, PartBounds, RESTORE_REVISION_BUMP, RowKeyBuilder},
};
use serde_json::{Value, json};

use crate::{
    etcd::{Client, everything, watch_everything},
    keyspaces::{call, etcd_address, grant, listed, open_etcd_port, put, with_etcd},
    support::{Folder, Line, Node, Plan, asked, ctl, done, next_host, signal, within},
    users::add,
};

/// Prophet continues the shards in its answers to heartbeats.
const HEARTBEATS: &str = "replication.store-heartbeat-duration = \"200ms\"";

/// Copies the folders of running nodes, all at one moment.
fn snapshot(nodes: &[Node]) {
    nodes.iter().for_each(|node| signal("-STOP", node.pid()));
    for Node { plan, .. } in nodes {
        assert!(
            Command::new("cp").arg("-a").arg(plan.data()).arg(plan.folder.join("snapshot")).status().unwrap().success()
        );
    }
    nodes.iter().for_each(|node| signal("-CONT", node.pid()));
}

/// Starts the nodes from their snapshots. It waits only for their ports, so that clients meet the restore.
fn restore<const N: usize>(nodes: [Node; N], name: &str) -> [Node; N] {
    nodes.map(Node::kill).map(|plan| {
        fs::remove_dir_all(plan.data()).unwrap();
        fs::rename(plan.folder.join("snapshot"), plan.data()).unwrap();
        let node = Plan { launcher: vec!["env", format!("MATRIXKV_RESTORED={name}").leak()], ..plan }.start();
        within("it listens", || TcpStream::connect(etcd_address(&node)).is_ok());
        node
    })
}

/// The first answer that is not "unavailable".
fn first_answer<T>(mut ask: impl FnMut() -> Result<T, Status>) -> T {
    let mut answer = Err(Status::NO_LEADER);
    within("the keyspace answers", || {
        answer = ask();
        !answer.as_ref().is_err_and(|why| why.code == Code::UNAVAILABLE)
    });
    answer.unwrap()
}

/// The revision, and `KEY=VALUE` for each key.
fn contents(client: &Client) -> (i64, String) {
    let RangeResponse { header, kvs, .. } = first_answer(|| client.range(everything()));
    let pairs = kvs.iter().map(|kv| format!("{}={}", kv.key.escape_ascii(), kv.value.escape_ascii()));
    (header.unwrap().revision, Vec::from_iter(pairs).join(" "))
}

/// The first events of a watch from `revision`, or its end.
fn watch_from(client: &Client, revision: i64) -> WatchResponse {
    let mut request = watch_everything();
    request.create_request.as_mut().unwrap().start_revision = revision;
    let (_requests, mut stream) = client.0.block_on(client.1.stream("Watch/Watch", &request)).unwrap();
    let mut responses = std::iter::repeat_with(|| client.0.block_on(stream.next::<WatchResponse>()).unwrap().unwrap());
    responses.find(|response| response.canceled || !response.events.is_empty()).unwrap()
}

fn split(node: &Node, key: &[u8]) {
    let body = json!({ "key-base64": BASE64_STANDARD.encode(key) }).to_string();
    within("the shard splits", || node.request("POST", "/presplit", body.as_bytes()).status == 200);
}

#[test]
fn revisions_jump_once_for_each_restore() {
    let folder = Folder::new();
    let nodes = [with_etcd(&folder, HEARTBEATS)];
    grant(&etcd_address(&nodes[0]), 7);
    put(&nodes[0], "kept", b"1", 7);
    snapshot(&nodes);
    put(&nodes[0], "lost", b"2", 0);

    let [node] = restore(nodes, "first");
    let client = Client::connect(&node, None);
    let raised = 2 + RESTORE_REVISION_BUMP;
    assert_eq!(contents(&client), (raised, "kept=1".into()));
    assert_eq!(client.range(RangeRequest { revision: 2, ..everything() }), Err(Status::COMPACTED));
    assert_eq!(watch_from(&client, 4).compact_revision, raised);
    assert_eq!(client.put("new", "3"), Ok(raised + 1));
    assert_eq!(watch_from(&client, raised).events.len(), 1);

    // The key stays in the configuration.
    let mut nodes = [node.kill().start()];
    nodes[0].wait_until_ready();
    assert_eq!(contents(&Client::connect(&nodes[0], None)).0, raised + 1);

    snapshot(&nodes);
    let [mut node] = restore(nodes, "second");
    let client = Client::connect(&node, None);
    let revoked: HeaderResponse = first_answer(|| client.call("Lease/LeaseRevoke", &LeaseId { id: 7 }));
    assert_eq!(revoked.header.unwrap().revision, raised + RESTORE_REVISION_BUMP + 2);
    assert_eq!(contents(&client).1, "new=3");

    node.wait_until_ready();
    let root = add(None, &node, &["root", "--role", "admin"]);
    done(&node, &["--token", &root, "etcd", "give", "root"]);
    let later = add(Some(&root), &node, &["later", "--write", "x"]);
    assert_eq!(Client::login(&node, "later", &later).unwrap().put("k", ""), Ok(2));
}

#[test]
fn a_first_keyspace_that_is_imported_after_a_restore_keeps_its_revision() {
    let folder = Folder::new();
    let source = with_etcd(&folder, "");
    put(&source, "k", b"1", 0);
    let nodes = [open_etcd_port(Plan::member(&folder.0, &next_host(), "", HEARTBEATS))];
    snapshot(&nodes);
    let [mut node] = restore(nodes, "first");
    node.wait_until_ready();
    done(&node, &["etcd", "import", "--from", &format!("http://{}", etcd_address(&source))]);
    assert_eq!(contents(&Client::connect(&node, None)), (2, "k=1".into()));
}

/// Writes the rows of a keyspace one by one, as shards of different moments leave them.
struct Torn<'a> {
    node: &'a Node,
    rows: RowKeyBuilder,
}

/// The change of `key` in `revision`, which is also its new value. `-KEY` is a deletion.
fn event(revision: i64, key: &str) -> Event {
    let kv = KeyValue {
        key: key.trim_start_matches('-').to_owned().into(),
        value: revision.to_string().into(),
        create_revision: 2,
        mod_revision: revision,
        ..Default::default()
    };
    Event { kind: if key.starts_with('-') { DELETE } else { PUT }, kv: Some(kv), prev_kv: None }
}

impl Torn<'_> {
    fn set(&self, key: Bytes, value: &[u8]) -> &Self {
        let [key, value] = [&key[..], value].map(|bytes| BASE64_STANDARD.encode(bytes));
        let body = json!({ "then": [{ "op": "set", "key-base64": key, "value-base64": value }] }).to_string();
        let head = format!("POST /txn HTTP/1.1\r\nhost: x\r\netcd-rows: true\r\ncontent-length: {}", body.len());
        let mut line = Line::open(&self.node.plan.address());
        line.send(format!("{head}\r\n\r\n{body}").as_bytes());
        let answer = line.answer();
        assert_eq!(answer.status, 200, "{answer:?}");
        self
    }

    /// A head whose mark is at its revision.
    fn head(&self, revision: i64, compacted: i64) -> &Self {
        self.set(
            self.rows.head_row_key(),
            &Head { revision, applied: revision, compacted, ..Head::default() }.encode_to_vec(),
        )
    }

    fn current(&self, revision: i64, key: &str) -> &Self {
        self.set(
            self.rows.current_value_key(key.as_bytes()),
            &rows::encode_key_row_value(&event(revision, key).kv.unwrap()),
        )
    }

    fn log(&self, revision: i64, key: &str) -> &Self {
        self.log_with_parts(revision, key, 0)
    }

    fn log_with_parts(&self, last: i64, key: &str, parts: usize) -> &Self {
        let parts = vec![PartBounds::default(); parts];
        let row = LogRow { after: last - 1, last, events: vec![event(last, key)], parts, commits: 0 };
        self.set(self.rows.log_row_key(last), &row.encode_to_vec())
    }

    fn part(&self, revision: i64, key: &str) -> &Self {
        let part = LogRow { events: vec![event(revision, key)], ..LogRow::default() };
        self.set(self.rows.commit_part_row_key(revision - 1, 0, 0), &part.encode_to_vec())
    }

    fn split_log(&self, revision: i64) -> &Self {
        split(self.node, &self.rows.log_row_key(revision));
        self
    }
}

#[test]
fn each_key_of_a_torn_keyspace_gets_its_latest_contents() {
    let folder = Folder::new();
    let nodes = [open_etcd_port(Plan::member(&folder.0, &next_host(), "", HEARTBEATS))];
    let torn = |name| Torn { node: &nodes[0], rows: RowKeyBuilder::for_keyspace(name) };
    torn("old-rows").current(2, "a").current(3, "b").log(4, "a").log(5, "-b").log(6, "c").head(6, 0);
    torn("old-log").current(4, "a").log(2, "a").log(3, "b").head(5, 0);
    torn("old-head").current(2, "a").log(2, "a").log(3, "b").head(2, 0);
    torn("no-head").current(3, "a");
    torn("old-parts").log_with_parts(2, "b", 1).part(2, "a").log_with_parts(3, "-b", 2).part(3, "-a").head(3, 0);
    torn("unwritten-gap").log(2, "a").split_log(4).log(4, "b").head(4, 0);
    // In these three the revision 3 has deleted `a`, and was trimmed.
    torn("trimmed-gap").log(2, "a").split_log(4).log(4, "b").head(4, 4);
    torn("trimmed-after-head").log(2, "a").split_log(3).log(4, "b").head(4, 0);
    torn("trimmed-parts").log(2, "a").log_with_parts(3, "-c", 1).log(4, "b").head(4, 4);
    torn("unused").head(1, 0);
    torn("malformed").set(RowKeyBuilder::for_keyspace("malformed").head_row_key(), b"?");
    snapshot(&nodes);

    let [mut node] = restore(nodes, "first");
    node.wait_until_ready();
    let root = add(None, &node, &["root", "--role", "admin"]);
    let login = |name| Client::login(&node, name, &add(Some(&root), &node, &[name, "--write", "x"])).unwrap();
    for (name, revision, pairs) in [
        ("old-rows", 6, "a=4 c=6"),
        ("old-log", 5, "a=4 b=3"),
        ("old-head", 3, "a=2 b=3"),
        ("no-head", 3, "a=3"),
        ("old-parts", 3, "a=2 b=2"),
        ("unwritten-gap", 4, "a=2 b=4"),
        ("trimmed-gap", 4, "b=4"),
        ("trimmed-after-head", 4, "b=4"),
        ("trimmed-parts", 4, "b=4"),
    ] {
        let client = login(name);
        assert_eq!(contents(&client), (revision + RESTORE_REVISION_BUMP, pairs.into()), "{name}");
        assert_eq!(client.put("new", ""), Ok(revision + RESTORE_REVISION_BUMP + 1), "{name}");
    }
    assert_eq!(contents(&login("unused")), (1, String::new()));
    assert_eq!(login("malformed").keys().unwrap_err().code, Code::DATA_LOSS);
}

#[test]
fn a_repair_that_a_crash_has_interrupted_raises_no_keyspace_twice() {
    let folder = Folder::new();
    let nodes = [with_etcd(&folder, HEARTBEATS)];
    put(&nodes[0], "k", b"1", 0);
    snapshot(&nodes);
    let [mut node] = restore(nodes, "first");
    node.wait_until_ready();
    // The rows of a repair that is done with `default`, and has not reached `second`.
    Torn { node: &node, rows: RowKeyBuilder::for_keyspace("second") }
        .current(3, "a")
        .head(3, 0)
        .set(rows::repair_status_key(), &[0; 16]);
    let mut node = node.kill().start();
    node.wait_until_ready();
    assert_eq!(contents(&Client::connect(&node, None)), (2 + RESTORE_REVISION_BUMP, "k=1".into()));
    assert_eq!(listed(&node, &[])[1]["revision"], 3 + RESTORE_REVISION_BUMP);
}

/// Moves the replicas of the shard that begins at `start` to `nodes`.
fn place(start: &[u8], nodes: &[Node]) {
    let store_of = |value: &Value| value["store-id"].to_string();
    let wanted = BTreeSet::from_iter(nodes.iter().map(|node| store_of(&asked(node, "/shards?local=true"))));
    within("the shard has its place", || {
        let shards = asked(&nodes[0], "/shards");
        let is_it = |shard: &&Value| shard["range"]["start-base64"] == BASE64_STANDARD.encode(start);
        let Some(shard) = shards["shards"].as_array().unwrap().iter().find(is_it) else { return false };
        let present = BTreeSet::from_iter(shard["replicas"].as_array().unwrap().iter().map(store_of));
        for (command, stores) in [("add-replica", &wanted - &present), ("remove-replica", &present - &wanted)] {
            for store in stores {
                ctl(&nodes[0], &[command, &shard["shard-id"].to_string(), &store, "--wait", "10"]);
            }
        }
        present == wanted
    });
}

#[test]
fn a_keyspace_on_five_nodes_comes_back_from_snapshots_of_two_moments() {
    let folder = Folder::new();
    let hosts = [(); 5].map(|()| next_host());
    let nodes = hosts.each_ref().map(|host| {
        let join = if *host == hosts[0] { String::new() } else { format!("http://{}:2380", hosts[0]) };
        open_etcd_port(Plan::member(&folder.0, host, &join, HEARTBEATS))
    });
    done(&nodes[0], &["settled", "--stores", "5", "--calm", "0", "--even", "100"]);
    for limit in ["leader-schedule-limit", "resource-schedule-limit", "replica-schedule-limit"] {
        done(&nodes[0], &["config", "set", limit, "0"]);
    }
    for key in ["a", "b", "c", "x"] {
        put(&nodes[0], key, b"old", 0);
    }
    // The first three nodes get the older snapshots, so a shard is old if it has no other replica.
    let (old, new) = (&nodes[..3], &nodes[1..4]);
    let rows = RowKeyBuilder::for_keyspace("");
    // No shard begins at the head itself, so its shard begins behind the last row that the log can have.
    let head = rows.log_row_key(i64::MAX);
    let shards = [
        (rows.lease_attachment_key(0, b""), old),
        (rows.current_value_key(b"m"), new),
        (head, old),
        (rows.applier_id_key(), &nodes[2..]),
    ];
    shards.iter().for_each(|(start, _)| split(&nodes[0], start));
    shards.iter().for_each(|(start, nodes)| place(start, nodes));
    put(&nodes[0], "d", b"last", 0);
    snapshot(old);

    let client = Client::connect(&nodes[0], None);
    first_answer(|| client.put("a", "new"));
    call(&etcd_address(&nodes[0]), "kv/deleterange", json!({ "key": BASE64_STANDARD.encode("b") })).unwrap();
    grant(&etcd_address(&nodes[0]), 7);
    put(&nodes[0], "y", b"leased", 7);
    let (revision, pairs) = contents(&client);
    // A read through a node waits until its replica of the log has caught up.
    assert_eq!(contents(&Client::connect(&nodes[3], None)).0, revision);
    snapshot(&nodes[3..]);
    first_answer(|| client.put("z", "lost"));

    let nodes = restore(nodes, "first");
    for node in &nodes {
        assert_eq!(contents(&Client::connect(node, None)), (revision + RESTORE_REVISION_BUMP, pairs.clone()));
    }
    let client = Client::connect(&nodes[4], None);
    let request = LeaseTimeToLiveRequest { id: 7, keys: false };
    let lease: LeaseTimeToLiveResponse = first_answer(|| client.call("Lease/LeaseTimeToLive", &request));
    assert_eq!(lease.granted_ttl, 60, "the row of the lease was in an old shard");
    first_answer(|| client.call::<HeaderResponse>("Lease/LeaseRevoke", &LeaseId { id: 7 }));
    assert_eq!(contents(&client).1, "a=new c=old d=last x=old");
}
