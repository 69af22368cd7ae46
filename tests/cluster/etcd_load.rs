//! The memory and the cost of a keyspace follow the work, and its sequencer moves without harm.

use std::{fs, thread, time::Duration};

use base64::{Engine, prelude::BASE64_STANDARD};
use matrixkv_etcd::proto::*;
use serde_json::{Value, json};

use crate::{
    etcd::{Client, everything},
    keyspaces::{call, etcd_address, grant, open_etcd_port, with_etcd},
    memory::{MB, peak},
    support::{Folder, Line, Node, Plan, asked, done, next_host, within},
};

#[test]
fn a_list_beyond_the_memory_for_answers_is_whole() {
    needs_linux!();
    const KEYS: usize = 40;
    let folder = Folder::new();
    let node = with_etcd(&folder, "[limits]\nmemory-max = \"128MB\"");
    let client = Client::connect(&node, None);
    for number in 0..KEYS {
        client.put(&format!("k{number:02}"), vec![number as u8; MB]).unwrap();
    }
    let list = client.range(RangeRequest { limit: KEYS as i64 - 1, ..everything() }).unwrap();
    assert_eq!((list.count, list.more, list.kvs.len()), (KEYS as i64, true, KEYS - 1));
    assert!(list.kvs.iter().enumerate().all(|(number, kv)| kv.value == vec![number as u8; MB]));

    // HTTP/1.0 has no chunks, so the body ends with the connection.
    let (mut line, body) = (Line::open(&etcd_address(&node)), r#"{"key":"AA==","range_end":"AA==","limit":20}"#);
    line.send(format!("POST /v3/kv/range HTTP/1.0\r\ncontent-length: {}\r\n\r\n{body}", body.len()).as_bytes());
    assert_eq!(line.head().status, 200);
    let list: Value = serde_json::from_str(&line.rest()).unwrap();
    assert_eq!(json!([list["count"], list["more"], list["kvs"].as_array().unwrap().len()]), json!(["40", true, 20]));
    assert_eq!(list["kvs"][19]["value"], BASE64_STANDARD.encode(vec![19; MB]));
    assert!(peak(&node) <= 128 * MB, "the peak is {} MB", peak(&node) / MB);
}

/// Puts `keys` with values of this length, 100 in a revision.
fn fill(client: &Client, keys: usize, value_bytes: usize) {
    let put = |number: usize| {
        let put = PutRequest {
            key: format!("k{number:05}").into(),
            value: vec![7; value_bytes].into(),
            ..Default::default()
        };
        RequestOp { request_put: Some(put), ..RequestOp::default() }
    };
    for first in (0..keys).step_by(100) {
        let txn = TxnRequest { success: (first..first + 100).map(put).collect(), ..TxnRequest::default() };
        client.call::<TxnResponse>("KV/Txn", &txn).unwrap();
    }
}

/// A counter in `/proc/PID/io`.
fn bytes_of(node: &Node, counter: &str) -> usize {
    let io = fs::read_to_string(format!("/proc/{}/io", node.pid())).unwrap();
    io.lines().find_map(|line| line.strip_prefix(counter)).unwrap().trim().parse().unwrap()
}

#[test]
fn a_list_at_an_old_revision_reads_the_log_once() {
    needs_linux!();
    const HISTORY: usize = 20 * MB;
    let folder = Folder::new();
    let node = with_etcd(&folder, "[limits]\nmemory-max = \"64MB\"");
    let client = Client::connect(&node, None);
    fill(&client, 8000, 1);
    let revision = client.put("other", "").unwrap();
    // An event has two values.
    for _ in 0..HISTORY / MB {
        client.put("other", vec![1; MB / 2]).unwrap();
    }
    // An applier that is behind reads the log too.
    within("the log is applied", || asked(&node, "/keyspaces")["keyspaces"][0]["lag"] == 0);
    let cost = |request: RangeRequest, keys: usize| {
        let before = bytes_of(&node, "rchar:");
        assert_eq!(client.range(request).unwrap().kvs.len(), keys);
        (bytes_of(&node, "rchar:") - before) / MB
    };
    let eight_pages = cost(RangeRequest { revision, ..everything() }, 8001);
    // One pass reads each row two to six times: a page reads the row after its last one too, and a node that takes its
    // file for cold prefetches both. So the measure is a list of one page, at a revision of which nothing is kept.
    let one_page = cost(RangeRequest { revision: revision - 1, range_end: "k00100".into(), ..everything() }, 100);
    assert!(one_page >= HISTORY / MB / 2, "one page has read only {one_page} MB");
    assert!(eight_pages < 3 * one_page, "eight pages have read {eight_pages} MB, and one page {one_page} MB");
}

#[test]
fn the_applier_journals_each_value_once_also_after_a_split() {
    needs_linux!();
    const BYTES: usize = 1000 * 2000;
    let folder = Folder::new();
    let node = with_etcd(&folder, "[limits]\ndisk-reserve = \"0B\"");
    let client = Client::connect(&node, None);
    let boundary = BASE64_STANDARD.encode(matrixkv_etcd::rows::RowKeyBuilder::for_keyspace("").log_row_key(0));
    assert_eq!(node.request("POST", "/presplit", json!({ "key-base64": boundary }).to_string().as_bytes()).status, 200);
    let before = bytes_of(&node, "wchar:");
    fill(&client, 1000, 2000);
    within("the log is applied", || asked(&node, "/keyspaces")["keyspaces"][0]["lag"] == 0);
    // Once in the log, and once in the current row.
    let written = bytes_of(&node, "wchar:") - before;
    assert!(written < BYTES * 5 / 2, "{written} bytes are written for {BYTES}");
}

#[test]
fn a_stop_moves_the_sequencer_with_the_remaining_ttls() {
    let folder = Folder::new();
    let first = open_etcd_port(Plan::member(&folder.0, &next_host(), "", ""));
    let mut nodes =
        Vec::from_iter((0..2).map(|_| open_etcd_port(Plan::store(&folder.0, &next_host(), &[&first.plan.host]))));
    done(&first, &["settled", "--replicas", "3"]);
    nodes.push(first);
    within("a lease is granted", || {
        call(&etcd_address(&nodes[0]), "lease/grant", json!({ "ID": 7, "TTL": 600 })).is_ok()
    });
    let status = |node: &Node| call(&etcd_address(node), "maintenance/status", json!({})).unwrap();
    // The time that the lease loses is what the test looks for.
    thread::sleep(Duration::from_secs(3));
    // A stop races with the election of the next leader, so one alone shows little.
    for _ in 0..3 {
        let place = nodes.iter().map(status).position(|status| status["header"]["member_id"] == status["leader"]);
        let stopped = nodes.remove(place.unwrap()).stop();
        let lease = call(&etcd_address(&nodes[0]), "lease/timetolive", json!({ "ID": 7 })).unwrap();
        assert!(lease["TTL"].as_str().unwrap() < "598", "{lease}");
        nodes.push(stopped.start());
        nodes[2].wait_until_ready();
        done(&nodes[2], &["settled", "--replicas", "3"]);
    }
}

#[test]
fn the_retention_is_that_of_the_nodes_with_the_port() {
    let folder = Folder::new();
    let mut leader = Plan::member(&folder.0, &next_host(), "", "").start();
    leader.wait_until_ready();
    let plan = Plan::store(&folder.0, &next_host(), &[&leader.plan.host]);
    let section = format!("[etcd]\naddr = \"{}:2479\"\nauto-compaction-retention = \"1s\"", plan.host);
    let mut served = Plan { config: format!("{}\n{section}", plan.config), ..plan }.start();
    served.wait_until_ready();
    grant(&etcd_address(&served), 7);
    let client = Client::connect(&served, None);
    let revision = client.put("a", "").unwrap();
    client.put("a", "").unwrap();
    within("the history is compacted", || client.range(RangeRequest { revision, ..everything() }).is_err());
}

/// A sequencer looks at the head once a second, and a tool tells it nothing.
#[test]
fn a_write_that_changes_nothing_is_not_answered_from_a_replaced_keyspace() {
    let folder = Folder::new();
    let node = with_etcd(&folder, "");
    let address = etcd_address(&node);
    let create = json!({
        "compare": [{ "key": "aw==", "target": "VERSION", "version": 0 }],
        "success": [{ "request_put": { "key": "aw==" } }],
    });
    for _ in 0..3 {
        assert_eq!(call(&address, "kv/txn", create.clone()).unwrap()["succeeded"], true);
        done(&node, &["etcd", "delete", "default", "--yes"]);
    }
}

/// One transaction over all of it would lock and so read each row, and with a large history never end in time.
#[test]
fn history_in_several_shards_is_removed_without_reading_it_again_and_again() {
    needs_linux!();
    const HISTORY: usize = 40 * MB;
    let folder = Folder::new();
    let node = with_etcd(&folder, "");
    let client = Client::connect(&node, None);
    for revision in [0, 10, 20, 30, 40] {
        let boundary =
            BASE64_STANDARD.encode(matrixkv_etcd::rows::RowKeyBuilder::for_keyspace("").log_row_key(revision));
        let body = json!({ "key-base64": boundary }).to_string();
        assert_eq!(node.request("POST", "/presplit", body.as_bytes()).status, 200);
    }
    // An event has two values.
    for _ in 0..HISTORY / MB {
        client.put("one", vec![1; MB / 2]).unwrap();
    }
    let (revision, before) = (client.put("last", "").unwrap(), bytes_of(&node, "rchar:"));
    client.call::<HeaderResponse>("KV/Compact", &CompactionRequest { revision, physical: true }).unwrap();
    within("the history is gone", || {
        asked(&node, "/keyspaces")["keyspaces"][0]["history-bytes"].as_u64() < Some(MB as u64)
    });
    let read = bytes_of(&node, "rchar:") - before;
    assert!(read < 3 * HISTORY / 2, "the removal has read {} MB", read / MB);
}

/// A commit across two shards takes twice the round trips.
#[test]
fn no_split_parts_the_head_of_a_keyspace_from_its_log() {
    let folder = Folder::new();
    let node = with_etcd(&folder, "");
    done(&node, &["config", "set", "shard-capacity", "4KB"]);
    let starts = || {
        let shards = asked(&node, "/shards")["shards"].as_array().unwrap().clone();
        let starts = shards.iter().filter_map(|shard| shard["range"]["start-base64"].as_str());
        Vec::from_iter(starts.map(|start| BASE64_STANDARD.decode(start).unwrap()))
    };
    // The last row of the log is larger than a shard, so the middle of its shard is the row behind it.
    Client::connect(&node, None).put("k", vec![7; 16 << 10]).unwrap();
    let head = matrixkv_etcd::rows::RowKeyBuilder::for_keyspace("").head_row_key();
    assert!(matrixkv_base::types::is_etcd_head_row_key(&head));
    within("the shard of the log has ended behind the head", || starts().iter().any(|start| **start >= *head));
    assert!(!starts().contains(&head.to_vec()));
}
