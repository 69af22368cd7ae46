//! Backups and restores leave out the history of a keyspace, but keep the log that its current rows still lack.

use std::{fs, path::Path, thread};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::Bytes;
use matrixkv::client::key_path;
use matrixkv_client::row_format::unescape;
use matrixkv_etcd::{
    Message,
    proto::{Event, KeyValue},
    rows::{Head, LogRow, PartBounds, RESERVED_RANGE_START, RowKeyBuilder, encode_key_row_value},
};
use serde_json::{Value, json};

use crate::{
    etcd::Client,
    keyspaces::{contents, listed, open_etcd_port, put, with_etcd},
    support::{Folder, Node, done, single, within},
    watch_http::send,
};

const OPT_IN: &str = "etcd-rows: true\r\n";

fn set_row(node: &Node, key: &[u8], value: &[u8]) {
    let [key, value] = [key, value].map(|bytes| BASE64_STANDARD.encode(bytes));
    let body = json!({ "then": [{ "op": "set", "key-base64": key, "value-base64": value }] });
    let answer = send(node, "POST /txn", OPT_IN, &body.to_string()).answer();
    assert_eq!(answer.status, 200, "{answer:?}");
}

/// The rows of the log, the parts and the steps among `keys`.
fn history(rows: &RowKeyBuilder, keys: impl Iterator<Item = Vec<u8>>) -> Vec<Bytes> {
    let kind = rows.head_row_key().len() - 1;
    keys.filter(|key| rows.keyspace_range().contains(key) && b"lpq".contains(&key[kind])).map(Bytes::from).collect()
}

fn history_in_backup(folder: &Path, rows: &RowKeyBuilder) -> Vec<Bytes> {
    let files = (1..).map_while(|number| fs::read_to_string(folder.join(format!("{number:06}.rows"))).ok());
    let text: String = files.collect();
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    history(rows, lines.map(|line| unescape(line.split_once('\t').unwrap().0).unwrap()))
}

/// `head` has the further headers of the request.
pub fn history_in_cluster(node: &Node, head: &str, rows: &RowKeyBuilder) -> Vec<Bytes> {
    let answer = send(node, "GET /scan?keys-only=true&limit=1000", &format!("{OPT_IN}{head}"), "").answer();
    let page: Value = serde_json::from_str(&answer.body).unwrap();
    assert!(answer.status == 200 && page["next"].is_null(), "{answer:?}");
    let keys = page["rows"].as_array().unwrap().iter().filter_map(|row| row["key-base64"].as_str());
    history(rows, keys.map(|key| BASE64_STANDARD.decode(key).unwrap()))
}

#[test]
fn a_backup_of_keys_with_ten_updates_each_is_little_larger_than_they_are() {
    const KEYS: usize = 40;
    const VALUE_BYTES: usize = 10_000;
    let folder = Folder::new();
    let backup = folder.0.join("backup");
    let path = backup.to_str().unwrap();
    let old = with_etcd(&folder, "");
    for letter in b'a'..=b'k' {
        for number in 0..KEYS {
            put(&old, &format!("pods/{number}"), &[letter; VALUE_BYTES], 0);
        }
    }
    // The first two shards end in the log, and each of the three has several pages of it.
    for revision in [150, 300] {
        let boundary =
            json!({ "key-base64": BASE64_STANDARD.encode(RowKeyBuilder::for_keyspace("").log_row_key(revision)) })
                .to_string();
        within("the shard is split", || old.request("POST", "/presplit", boundary.as_bytes()).status == 200);
    }
    within("the mark has reached the last revision", || listed(&old, &[])[0]["lag"] == 0);
    done(&old, &["backup", path]);
    let bytes: u64 = fs::read_dir(&backup).unwrap().map(|file| file.unwrap().metadata().unwrap().len()).sum();
    assert!(bytes as usize <= KEYS * VALUE_BYTES * 5 / 4, "the backup has {bytes} bytes");
    done(&old, &["backup", path, "--verify"]);

    let new = with_etcd(&folder, "");
    done(&new, &["restore", path]);
    let (revision, keys) = contents(&old).unwrap();
    within("it serves the keys", || contents(&new) == Ok((revision + 1_000_000_000, keys.clone())));
}

fn created(key: &'static str, revision: i64) -> KeyValue {
    KeyValue { key: key.into(), create_revision: revision, mod_revision: revision, version: 1, ..KeyValue::default() }
}

/// Writes a large revision, with one key in a part and one in its log row.
fn log_revision(node: &Node, rows: &RowKeyBuilder, revision: i64, [in_part, in_row]: [&'static str; 2]) {
    let events = |key| vec![Event { kv: Some(created(key, revision)), ..Event::default() }];
    let after = revision - 1;
    let commits = after as u64;
    let part = LogRow { after, last: revision, events: events(in_part), ..LogRow::default() };
    set_row(node, &rows.commit_part_row_key(after, commits, 0), &part.encode_to_vec());
    let row = LogRow { after, last: revision, events: events(in_row), parts: vec![PartBounds::default()], commits };
    set_row(node, &rows.log_row_key(revision), &row.encode_to_vec());
}

#[test]
fn a_backup_keeps_the_log_behind_the_mark_of_its_own_snapshot() {
    let folder = Folder::new();
    let backup = folder.0.join("backup");
    let path = backup.to_str().unwrap();
    // No client of etcd calls this node, so no applier runs.
    let old = single(&folder, "");
    let rows = RowKeyBuilder::for_keyspace("");
    let apply_until = |applied, keys: [&'static str; 2]| {
        for key in keys {
            set_row(&old, &rows.current_value_key(key.as_bytes()), &encode_key_row_value(&created(key, applied)));
        }
        set_row(
            &old,
            &rows.head_row_key(),
            &Head { revision: 3, applied, commits: 3, ..Head::default() }.encode_to_vec(),
        );
    };
    log_revision(&old, &rows, 2, ["a", "b"]);
    log_revision(&old, &rows, 3, ["c", "d"]);
    apply_until(2, ["a", "b"]);
    set_row(&old, &rows.legacy_fencing_token_key(), &[0; 8]);
    set_row(&old, &[&rows.legacy_fencing_token_key()[..], b"1"].concat(), &[0; 8]);
    // At its rate the backup needs seconds for these keys, which lie before the keyspace.
    for number in 0..30 {
        assert_eq!(old.request("PUT", &format!("/kv/{number}"), &[b'v'; 100_000]).status, 200);
    }
    thread::scope(|scope| {
        let copying = scope.spawn(|| done(&old, &["backup", path, "--rate", "1"]));
        within("the backup has its snapshot", || backup.join("unfinished").exists() || copying.is_finished());
        apply_until(3, ["c", "d"]);
    });
    assert_eq!(history_in_backup(&backup, &rows), [rows.log_row_key(3), rows.commit_part_row_key(2, 2, 0)]);

    let new = single(&folder, "");
    done(&new, &["restore", path]);
    let new = open_etcd_port(new.kill());
    let client = Client::connect(&new, None);
    within("it serves all keys", || client.keys().is_ok_and(|found| found == (1_000_000_003, "a b c d".into())));
    client.put("e", "").unwrap();
    within("a new applier has caught up", || listed(&new, &[])[0]["lag"] == 0);
    assert_eq!(client.keys().unwrap().1, "a b c d e");
}

#[test]
fn keys_that_only_look_like_history_are_copied() {
    let folder = Folder::new();
    let backup = folder.0.join("backup");
    let node = single(&folder, "");
    let rows = RowKeyBuilder::for_keyspace("");
    let head = Head { revision: 3, applied: 3, ..Head::default() }.encode_to_vec();
    for key in [RESERVED_RANGE_START.into(), rows.log_row_key(2), rows.head_row_key(), rows.legacy_fencing_token_key()]
    {
        assert_eq!(node.request("PUT", &key_path(&key), &head).status, 200);
    }
    done(&node, &["backup", backup.to_str().unwrap()]);
    assert_eq!(history_in_backup(&backup, &rows), [rows.log_row_key(2), rows.legacy_fencing_token_key()]);
}
