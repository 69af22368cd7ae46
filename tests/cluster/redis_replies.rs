//! Replies and transactions of the Redis port, on a node with several shards.

use std::thread;

use crate::{
    redis::{connect, encoded, start_with},
    support::{Folder, Node},
};

/// The keys `a`, `m` and `z` are in different shards.
pub const SHARDS: &str = "[prophet.replication]\ninitial-split-keys = [\"g\", \"p\"]\n";

#[test]
fn the_replies_are_those_of_the_list() {
    let folder = Folder::new();
    let node = start_with(&folder, SHARDS);
    let (mut wrong, mut count) = (Vec::new(), 0);
    for paragraph in include_str!("redis_replies.txt").split("\n\n") {
        let mut line = connect(&node);
        assert_eq!(line.ask("FLUSHDB"), "+OK\r\n");
        for case in paragraph.lines().filter(|case| !case.starts_with('#')) {
            let (command, expected) = case.split_once(" => ").unwrap();
            let actual = line.ask(command).replace("\r\n", " ");
            if !expected.strip_suffix("...").map_or(actual.trim_end() == expected, |start| actual.starts_with(start)) {
                wrong.push(format!("{command}: {actual} instead of {expected}"));
            }
            count += 1;
        }
    }
    assert!(wrong.is_empty() && count > 150, "{}", wrong.join("\n"));
    node.stop();
}

/// Sends these lines from 16 connections, 10 times from each, and hands the last reply of each time to `check`.
fn crowd(node: &Node, lines: &[&str], check: impl Fn(&str) + Sync) {
    let all: String = lines.iter().map(|line| format!("{line}\r\n")).collect();
    thread::scope(|scope| {
        for mut line in (0..16).map(|_| connect(node)) {
            let (all, check) = (&all, &check);
            scope.spawn(move || {
                for _ in 0..10 {
                    line.send(all.as_bytes());
                    check(&lines.iter().fold(String::new(), |_, _| line.reply()));
                }
            });
        }
    });
}

#[test]
fn no_command_is_refused_for_contention() {
    let folder = Folder::new();
    let node = start_with(&folder, SHARDS);
    let is_done = |reply: &str| assert!(!reply.contains('-'), "{reply}");
    crowd(&node, &["MULTI", "INCR n", "EXPIRE n 600", "EXEC"], is_done);
    crowd(&node, &["MULTI", "INCR n", "EXPIRE n 600 NX", "EXEC"], is_done);
    crowd(&node, &["INCRBYFLOAT n 1"], is_done);
    crowd(&node, &["EVAL \"return redis.call('set', KEYS[1], redis.call('get', KEYS[1]) + 1)\" 1 n"], is_done);
    assert_eq!(connect(&node).ask("GET n"), "$3\r\n640\r\n");
    node.stop();
}

#[test]
fn no_client_sees_half_of_a_transaction() {
    let folder = Folder::new();
    let node = start_with(&folder, SHARDS);
    assert_eq!(connect(&node).ask("MSET a 0 z 0 b here"), "+OK\r\n");
    let script = "EVAL \"redis.call('incr', KEYS[1]) redis.call('incr', KEYS[2])\" 2 a z";
    for writes in [&["MULTI", "INCR a", "INCR z", "EXEC"][..], &[script], &["MSET a 1 z 1", "DEL a z"]] {
        crowd(&node, &[writes, &["MGET a z"]].concat(), |reply| {
            let (a, z) = reply.strip_prefix("*2\r\n").map(|both| both.split_at(both.len() / 2)).expect(reply);
            assert_eq!(a, z);
        });
    }
    crowd(&node, &["RENAME b y", "RENAME y b", "EXISTS b y"], |reply| assert_eq!(reply, ":1\r\n"));
    node.stop();
}

#[test]
fn a_watch_notices_a_key_that_a_transaction_has_made_and_removed() {
    let folder = Folder::new();
    let node = start_with(&folder, SHARDS);
    let (mut watcher, mut writer) = (connect(&node), connect(&node));
    // Each runs in the shard of its key, and with a key of another shard.
    for other in ["SET b 1", "SET z 1"] {
        for (commands, is_noticed) in [
            (&["SET a 1 PXAT 1"][..], true),
            (&["SET a 1", "DEL a"], true),
            (&["INCR a", "EXPIREAT a 1"], true),
            (&["APPEND a 1", "GETEX a EXAT 1"], true),
            (&["SET a 1", "RENAME a m"], true),
            (&["DEL a"], false),
            (&["EXPIRE a 100", "EXPIREAT a 1"], false),
            (&["SET a 1 XX PXAT 1", "GETEX a EXAT 1"], false),
        ] {
            assert_eq!(watcher.ask("WATCH a"), "+OK\r\n");
            for command in [&["MULTI", other], commands, &["EXEC"]].concat() {
                assert!(!writer.ask(command).contains("-ERR"), "{command}");
            }
            assert_eq!([watcher.ask("MULTI"), watcher.ask("EXISTS a")], ["+OK\r\n", "+QUEUED\r\n"]);
            assert_eq!(
                watcher.ask("EXEC"),
                if is_noticed { "*-1\r\n" } else { "*1\r\n:0\r\n" },
                "{other} {commands:?}"
            );
        }
    }
    node.stop();
}

#[test]
fn a_watch_notices_only_the_commands_that_change_its_key() {
    let folder = Folder::new();
    let node = start_with(&folder, SHARDS);
    let mut line = connect(&node);
    // With these before it, the key is not swept by the deletion itself.
    let others = "MSET a1 1 a2 1 a3 1 a4 1 a5 1";
    for (inside, done) in [("PING", "*1\r\n+PONG\r\n"), ("SET z 1", "*1\r\n+OK\r\n")] {
        for (before, between, is_noticed) in [
            ("DEL a9", &["FLUSHALL"][..], false),
            ("DEL a9", &[others, "FLUSHDB"], false),
            ("DEL a9", &["SET a9 1", "FLUSHDB"], true),
            ("DEL a9", &[others, "SET a9 1", "FLUSHDB"], true),
            ("SET a9 1", &["GETEX a9 PERSIST"], false),
            ("SET a9 1 EX 1000", &["GETEX a9 PERSIST"], true),
        ] {
            for command in [&[before, "WATCH a9"], between, &["MULTI", inside]].concat() {
                assert!(!line.ask(command).starts_with('-'), "{command}");
            }
            assert_eq!(line.ask("EXEC"), if is_noticed { "*-1\r\n" } else { done }, "{before} {between:?} {inside}");
        }
    }
    node.stop();
}

#[test]
fn a_watch_that_fails_lets_no_transaction_pass() {
    let folder = Folder::new();
    let node = start_with(&folder, SHARDS);
    let mut line = connect(&node);
    for (keys, error) in [(vec!["a", &"k".repeat(5000)], "-ERR key: 5000"), (vec!["a"; 70_000], "-ERR the request has")]
    {
        let watch = encoded(&[vec!["WATCH"], keys].concat());
        line.send(format!("{watch}MULTI\r\nSET a 1\r\nEXEC\r\n").as_bytes());
        assert!(line.reply().starts_with(error));
        assert_eq!([line.reply(), line.reply(), line.reply()], ["+OK\r\n", "+QUEUED\r\n", "*-1\r\n"]);
    }
    assert_eq!(line.ask("EXISTS a"), ":0\r\n");
    node.stop();
}

#[test]
fn the_administrator_learns_what_a_client_does_not_notice() {
    let folder = Folder::new();
    let mut node = start_with(&folder, SHARDS);
    let mut line = connect(&node);
    line.send(b"SELECT 1\r\nSELECT 2\r\nFLUSHDB\r\n");
    assert!([line.reply(), line.reply(), line.reply()][2].contains("REDIS_CACHE_DB"));
    assert_eq!(line.ask("SELECT 0"), "+OK\r\n");
    let metrics = node.request("GET", "/metrics", b"").body;
    for (event, count) in [("select_refused", 1), ("flush_refused", 1)] {
        assert!(metrics.contains(&format!("matrixkv_redis_events_total{{event=\"{event}\"}} {count}\n")), "{metrics}");
    }
    node.wait_for_log("selects a database other than 0");
    node.stop();
}

#[test]
fn a_node_describes_itself_to_monitors_and_to_clients_of_sentinel() {
    let folder = Folder::new();
    let node = start_with(&folder, SHARDS);
    let mut line = connect(&node);
    let address = node.plan.address_at(6379);
    let (host, port) = address.split_once(':').unwrap();
    assert_eq!(line.ask("SENTINEL get-master-addr-by-name matrixkv"), encoded(&[host, port]));
    assert_eq!(line.ask("SENTINEL get-master-addr-by-name other"), "*-1\r\n");
    assert!(line.ask("SENTINEL masters").contains("flags\r\n$6\r\nmaster\r\n"));
    assert_eq!([line.ask("SENTINEL replicas matrixkv"), line.ask("SENTINEL sentinels matrixkv")], ["*0\r\n"; 2]);
    for command in ["SET a 1", "SET z 1 EX 1000", "MGET a b c"] {
        assert!(!line.ask(command).starts_with('-'));
    }
    let info = line.ask("INFO all");
    for part in ["\nuptime_in_seconds:", "\nused_memory:", "hits:1\r", "misses:2\r", "\ndb0:keys=2,expires=1,avg_ttl="]
    {
        assert!(info.contains(part), "{part}: {info}");
    }
    node.stop();
}
