//! A scan without options shows one moment, and so do `ctl scan` and `KEYS`.

use std::{
    io::Read,
    process::{Command, Stdio},
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

use serde_json::json;

use crate::{
    redis,
    support::{Folder, Node, asked, ctl, done, single, within},
    transactions::{set, txn},
};

/// A node that keeps three cuts for users and one for an administrator. A shard begins at `bank/m`.
fn bank(folder: &Folder) -> Node {
    let node = redis::start_with(folder, "limits.memory-max = \"256MB\"\n");
    done(&node, &["split", "bank/m"]);
    txn(&node, "", &json!({ "then": [set("bank/a", "100"), set("bank/z", "0")] }));
    node
}

/// Runs `read` while another thread repeats `write`.
fn meanwhile(mut write: impl FnMut() + Send, read: impl FnOnce()) {
    struct Stop<'a>(&'a AtomicBool);

    impl Drop for Stop<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }

    let is_over = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            while !is_over.load(Ordering::Relaxed) {
                write();
            }
        });
        let _stop = Stop(&is_over);
        read();
    });
}

fn transfer(node: &Node) {
    let add = |key, by| json!({ "op": "add", "key": key, "by": by });
    txn(node, "", &json!({ "then": [add("bank/a", -1), add("bank/z", 1)] }));
}

fn total(node: &Node, parameters: &str) -> i64 {
    let page = asked(node, &format!("/scan?prefix=bank/{parameters}"));
    assert!(page["next"].is_null() && page["cut"].is_null(), "{page}");
    page["rows"].as_array().unwrap().iter().map(|row| row["value"].as_str().unwrap().parse::<i64>().unwrap()).sum()
}

/// Takes all slots that other cuts than those of plain scans may use. They stay taken for ten seconds.
fn take_all_slots(node: &Node) {
    (0..4).for_each(|_| within("a cut begins", || node.request("POST", "/cuts", b"").status == 200));
}

#[test]
fn a_scan_shows_whole_transactions_also_while_all_slots_are_taken() {
    let folder = Folder::new();
    let node = bank(&folder);
    take_all_slots(&node);
    let read = || {
        for parameters in ["", "&reverse=true"].repeat(30) {
            assert_eq!(total(&node, parameters), 100);
        }
        for _ in 0..5 {
            let rows = done(&node, &["scan", "--prefix", "bank/", "--all"]);
            let balances = rows.lines().map(|line| line.split_once('\t').unwrap().1.parse::<i64>().unwrap());
            assert_eq!(balances.sum::<i64>(), 100, "{rows}");
        }
    };
    meanwhile(|| transfer(&node), read);
}

#[test]
fn a_key_that_moves_between_shards_is_listed_once() {
    let folder = Folder::new();
    let node = bank(&folder);
    let (mut writer, mut reader) = (redis::connect(&node), redis::connect(&node));
    assert_eq!(writer.ask("SET a-job 1"), "+OK\r\n");
    let rename = || {
        for command in ["RENAME a-job z-job", "RENAME z-job a-job"] {
            assert_eq!(writer.ask(command), "+OK\r\n");
        }
    };
    let read = || {
        for _ in 0..40 {
            let keys = reader.ask("KEYS *-job");
            assert!(keys.starts_with("*1\r\n"), "{keys}");
            assert_eq!(asked(&node, "/scan?keys-only=true")["rows"].as_array().unwrap().len(), 3);
        }
    };
    meanwhile(rename, read);
}

/// Values of 400 kB, of which a response has three at most.
fn long_rows(node: &Node, version: char) {
    for number in 0..8 {
        within("it is written", || node.writes(&format!("k{number}"), &version.to_string().repeat(400_000)));
    }
}

/// Starts `ctl scan`, and reads its first byte. Then `pause` runs, while the pipe is full.
fn scan_with_paused_reader(pause: impl FnOnce()) {
    let folder = Folder::new();
    let node = single(&folder, "");
    long_rows(&node, 'a');
    let mut matrixkv = Command::new(env!("CARGO_BIN_EXE_matrixkv"));
    matrixkv.args(["ctl", "--node", &node.plan.address(), "scan"]);
    let mut scan = matrixkv.stdout(Stdio::piped()).spawn().unwrap();
    scan.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    long_rows(&node, 'b');
    pause();
    let output = scan.wait_with_output().unwrap();
    let rows = String::from_utf8(output.stdout).unwrap();
    assert!(output.status.success() && rows.lines().count() == 8 && !rows.contains('b'));
}

#[test]
fn all_pages_of_ctl_scan_show_one_moment() {
    scan_with_paused_reader(|| {});
}

/// The stores end a cut that is not read for ten seconds.
#[test]
#[ignore = "long: run by `just soak`"]
fn ctl_scan_keeps_its_snapshot_while_its_reader_pauses() {
    scan_with_paused_reader(|| thread::sleep(Duration::from_secs(13)));
}

#[test]
fn ctl_scan_names_the_way_without_a_snapshot() {
    let folder = Folder::new();
    let node = single(&folder, "limits.request-deadline = \"1s\"\nlimits.memory-max = \"256MB\"");
    long_rows(&node, 'a');
    take_all_slots(&node);
    let (code, rows, error) = ctl(&node, &["scan"]);
    assert!(code != 0 && rows.is_empty() && error.contains("--consistent=false"), "{error}");
    assert_eq!(done(&node, &["scan", "--consistent=false"]).lines().count(), 8);
}
