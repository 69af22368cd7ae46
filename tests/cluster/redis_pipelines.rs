//! Redis pipelines keep their order and cost as much as one command on all their keys, which is atomic or refused.

use std::thread;

use crate::{
    redis::{connect, encoded, start_with, text},
    redis_replies::SHARDS,
    support::{Folder, Line, Node, Plan, next_host},
    watch_http::{Stream, metric},
};

const OK: &str = "+OK\r\n";
const ENTRIES: &str = "matrixkv_entries_applied_total";
/// The transactions of clients, and the rounds in which a pipeline asks each of its shards once.
const TRANSACTIONS: &str = r#"matrixkv_request_duration_seconds_count{kind="txn",outcome="done"}"#;

/// Sends all commands at once, and gives their replies.
fn pipeline(line: &mut Line, commands: &[impl AsRef<str>]) -> Vec<String> {
    line.send(commands.iter().map(|command| format!("{}\r\n", command.as_ref())).collect::<String>().as_bytes());
    commands.iter().map(|_| line.reply()).collect()
}

/// The value in the reply to a `GET`.
fn number(reply: &str) -> u64 {
    reply.lines().nth(1).expect(reply).parse().unwrap()
}

/// Calls `read` again and again, while another connection calls `write` with the numbers from 1 to `writes`.
fn beside_writer(node: &Node, writes: u64, write: impl Fn(&mut Line, u64) + Sync, mut read: impl FnMut(&mut Line)) {
    let (mut writer, mut reader) = (connect(node), connect(node));
    write(&mut writer, 0);
    thread::scope(|scope| {
        let writing = scope.spawn(|| (1..=writes).for_each(|number| write(&mut writer, number)));
        while !writing.is_finished() {
            read(&mut reader);
        }
    });
}

/// The growth of a metric during `work`.
fn growth(node: &Node, name: &str, work: impl FnOnce()) -> u64 {
    let before = metric(node, name);
    work();
    metric(node, name) - before
}

#[test]
fn the_commands_of_a_pipeline_take_effect_in_their_order() {
    let folder = Folder::new();
    let node = start_with(&folder, SHARDS);
    // A write of the flag could overtake the second write of the data, which has to wait for the first one.
    let write = |line: &mut Line, number: u64| {
        let old = number.saturating_sub(1);
        let commands = [format!("SET a-data {old}"), format!("SET a-data {number}"), format!("SET z-ready {number}")];
        assert!(pipeline(line, &commands).iter().all(|reply| !reply.starts_with('-')));
    };
    beside_writer(&node, 100, write, |line| {
        let replies = pipeline(line, &["GET z-ready", "GET a-data"]);
        assert!(number(&replies[0]) <= number(&replies[1]), "the flag is there without its data: {replies:?}");
    });
    node.stop();
}

#[test]
fn a_pipeline_takes_the_requests_of_one_command_on_all_its_keys() {
    const ROUNDS: u64 = 20;
    let folder = Folder::new();
    let node = start_with(&folder, SHARDS);
    let mut line = connect(&node);
    for (prefixes, rounds_of_a_read) in [(["a", "b", "c"], 1), (["a", "h", "z"], 2)] {
        // No round meets the locks of the one before it.
        let keys =
            |name: &str, round| Vec::from_iter((0..48).map(|nth| format!("{}{name}{round}-{nth}", prefixes[nth % 3])));
        let entries_of_mset = growth(&node, ENTRIES, || {
            for round in 0..ROUNDS {
                assert_eq!(line.ask(&format!("MSET {} v", keys("m", round).join(" v "))), OK);
            }
        });
        let mut entries = 0;
        let transactions = growth(&node, TRANSACTIONS, || {
            entries = growth(&node, ENTRIES, || {
                for round in 0..ROUNDS {
                    let sets = Vec::from_iter(keys("p", round).iter().map(|key| format!("SET {key} v")));
                    assert_eq!(pipeline(&mut line, &sets), [OK; 48]);
                }
            });
        });
        assert_eq!(transactions, ROUNDS);
        assert!(2 * entries <= 3 * entries_of_mset, "{entries} entries, and {entries_of_mset} for MSET");

        let gets = Vec::from_iter(keys("m", 0).iter().map(|key| format!("GET {key}")));
        let rounds = growth(&node, TRANSACTIONS, || assert_eq!(pipeline(&mut line, &gets), vec![text("v"); 48]));
        assert_eq!(rounds, rounds_of_a_read);
    }
    node.stop();
}

#[test]
fn a_pipeline_that_only_reads_takes_no_lock() {
    const WRITES: u64 = 200;
    let folder = Folder::new();
    let node = start_with(&folder, SHARDS);
    let write = |line: &mut Line, number| assert_eq!(line.ask(&format!("SET h {number}")), OK);
    let read = |line: &mut Line| {
        let replies = pipeline(line, &["GET a", "GET h", "EXISTS z", "GET h"]);
        assert!(number(&replies[1]) <= number(&replies[3]), "{replies:?}");
    };
    // Each lock would take an entry, and so would its release.
    let entries = growth(&node, ENTRIES, || beside_writer(&node, WRITES, write, read));
    assert!(entries < WRITES + WRITES / 4, "{entries} entries");
    node.stop();
}

#[test]
fn contended_pipelines_do_not_fail() {
    const CONNECTIONS: usize = 8;
    const PIPELINES: usize = 3;
    let folder = Folder::new();
    let node = start_with(&folder, SHARDS);
    let keys = Vec::from_iter((0..12).map(|nth| format!("{}{nth}", ["a", "h", "z"][nth % 3])));
    thread::scope(|scope| {
        for connection in 0..CONNECTIONS {
            let (mut line, mut keys) = (connect(&node), keys.clone());
            keys.rotate_left(connection);
            let commands = Vec::from_iter(keys.iter().flat_map(|key| [format!("INCR {key}"), format!("EXISTS {key}")]));
            scope.spawn(move || {
                for _ in 0..PIPELINES {
                    let replies = pipeline(&mut line, &commands);
                    assert!(replies.iter().all(|reply| reply.starts_with(':')), "{replies:?}");
                }
            });
        }
    });
    let gets = Vec::from_iter(keys.iter().map(|key| format!("GET {key}")));
    assert_eq!(pipeline(&mut connect(&node), &gets), vec![text(&(CONNECTIONS * PIPELINES).to_string()); keys.len()]);
    node.stop();
}

#[test]
fn each_command_has_its_own_reply_and_event_with_either_order() {
    for order in ["connection", "shard"] {
        let folder = Folder::new();
        let host = next_host();
        let redis = format!("{SHARDS}[redis]\naddr = \"{host}:6379\"\npipeline-order = \"{order}\"");
        let mut node = Plan::member(&folder.0, &host, "", &redis).start();
        node.wait_until_ready();
        let mut line = connect(&node);
        let mut watch = Stream::open(&node, "key=a");
        let long_key = format!("SET {} v", "k".repeat(5000));
        let (commands, expected): (Vec<_>, Vec<_>) = [
            ("SET a 1", OK),
            ("SET z x", OK),
            ("INCR z", "-ERR value is not an integer"),
            ("INCR a", ":2"),
            ("SET a 9 NX", "$-1"),
            ("APPEND a 0", ":2"),
            ("GETSET a 3", "$2\r\n20"),
            (&long_key, "-ERR key: 5000 bytes"),
            ("SET h 1 NX", OK),
            ("EXPIRE h 100", ":1"),
            ("TTL h", ":100"),
            ("MSET a 4 z 4", OK),
            ("MGET a z", "*2\r\n$1\r\n4\r\n$1\r\n4"),
            ("DEL a h b", ":2"),
            ("GET a", "$-1"),
        ]
        .into_iter()
        .unzip();
        for (place, reply) in pipeline(&mut line, &commands).iter().enumerate() {
            assert!(reply.starts_with(expected[place]), "{order}: {:.20} gets {reply}", commands[place]);
        }
        assert_eq!(watch.next(), ["a=1", "a=2", "a=20", "a=3", "a=4", "delete a"]);

        // Reads and conditions between the writes of one key do not cost each write a commit.
        let rounds = (1..=100).flat_map(|count| ["INCR a".to_owned(), "GET a".into(), format!("SET b {count} NX")]);
        let entries = growth(&node, ENTRIES, || {
            let replies = pipeline(&mut line, &Vec::from_iter(rounds));
            assert_eq!(replies[297..], [":100\r\n", &text("100"), "$-1\r\n"]);
        });
        assert!(entries < 30, "{order}: {entries} entries");
        (1..=100).for_each(|count| assert_eq!(watch.next(), [format!("a={count}")]));
        node.stop();
    }
}

#[test]
fn commands_on_more_than_a_thousand_keys_are_atomic_or_refused() {
    let folder = Folder::new();
    let node = start_with(
        &folder,
        &format!(
            "{SHARDS}[raft]\nmax-entry-bytes = \"200KB\"\n[limits]\nvalue-bytes-max = \"100KB\"\nbody-bytes-max = \"1MB\"\n"
        ),
    );
    let many = Vec::from_iter((0..1100).map(|nth| format!("{}{nth:04}", if nth < 1050 { "a" } else { "z" })));
    let ends = [many[0].clone(), many[1099].clone()];
    let mset = |line: &mut Line, keys: &[String], value: &str| {
        let pairs = keys.iter().flat_map(|key| [key, value]);
        line.send(encoded(&Vec::from_iter(["MSET"].into_iter().chain(pairs))).as_bytes());
        line.reply()
    };
    for (written, read, writes) in [(&many[..], &ends[..], 5), (&ends[..], &many[..], 30)] {
        let write = |line: &mut Line, number: u64| assert_eq!(mset(line, written, &number.to_string()), OK);
        beside_writer(&node, writes, write, |line| {
            let reply = line.ask(&format!("MGET {}", read.join(" ")));
            assert_eq!(reply.lines().nth(2), reply.lines().last(), "{reply:.100}");
        });
    }
    let mut line = connect(&node);
    let reply = mset(&mut line, &many, &"v".repeat(200));
    assert!(reply.starts_with("-ERR") && reply.contains("raft.max-entry-bytes"), "{reply}");
    assert_eq!(line.ask(&format!("GET {}", ends[0])), text("30"));
    node.stop();
}
