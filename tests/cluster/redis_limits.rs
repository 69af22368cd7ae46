//! The limits of the Redis port: long pipelines work, and no short request takes much memory or time.

use std::io::Write as _;

use crate::{
    memory::{MB, peak},
    memory_cap::{CAPPED, PEAK_MAX},
    redis::{connect, encoded, start, start_with, text},
    redis_replies::SHARDS,
    support::{Folder, Line, PATIENCE, within},
    users::add,
};

const OK: &str = "+OK\r\n";

/// Sends all commands, and only then reads their replies.
fn pipeline(line: &mut Line, commands: &[String]) -> Vec<String> {
    line.0.set_write_timeout(Some(PATIENCE)).unwrap();
    line.send(commands.concat().as_bytes());
    commands.iter().map(|_| line.reply()).collect()
}

fn ask(line: &mut Line, words: &[&str]) -> String {
    pipeline(line, &[encoded(words)]).remove(0)
}

/// The reply to `EXEC` after `first`, and so many times `repeated`.
fn transaction(line: &mut Line, first: &str, repeated: &[&str], times: usize) -> String {
    let commands = ["MULTI", first].into_iter().chain(repeated.repeat(times)).chain(["EXEC"]);
    pipeline(line, &commands.map(|command| format!("{command}\r\n")).collect::<Vec<_>>()).pop().unwrap()
}

#[track_caller]
fn begins(reply: &str, start: &str) {
    assert!(reply.starts_with(start), "{reply:.200} instead of {start:.200}");
}

#[test]
fn pipelines_are_longer_than_the_memory_for_requests_and_replies() {
    needs_linux!();
    let folder = Folder::new();
    let node = start_with(&folder, CAPPED);
    let mut line = connect(&node);
    let keys: Vec<_> = (0..300).map(|number| format!("k{number:03}")).collect();
    let value = |key: &str| key.repeat(25_000);
    let pair = |key: &String| [encoded(&["SET", key, &value(key)]), encoded(&["GET", key])];
    let replies = pipeline(&mut line, &keys.iter().flat_map(pair).collect::<Vec<_>>());
    for (key, replies) in keys.iter().zip(replies.chunks(2)) {
        begins(&replies.concat(), &format!("{OK}{}", text(&value(key))));
    }

    // The replies to one pipeline may be longer than the memory, but not one reply.
    let mget = |count| Vec::from_iter(["MGET"].into_iter().chain(keys.iter().take(count).map(String::as_str)));
    begins(&ask(&mut line, &mget(300)), "-ERR a transaction reads more than 8388608 bytes");
    begins(&ask(&mut line, &mget(80)), &format!("*80\r\n{}", text(&value("k000"))));
    let long = "v".repeat(3 * MB);
    for key in &keys[..8] {
        within("a value is written", || ask(&mut line, &["SET", key, &long]) == OK);
    }
    for command in ["GET", "GETDEL"] {
        let commands: Vec<_> = keys[..16].iter().map(|key| encoded(&[command, key])).collect();
        for (place, reply) in pipeline(&mut line, &commands).iter().enumerate() {
            begins(reply, &if place < 8 { text(&long) } else { text(&value(&keys[place])) });
        }
    }
    assert_eq!(line.ask("DBSIZE"), ":284\r\n");
    assert!(peak(&node) < PEAK_MAX, "{} MB", peak(&node) / MB);
    node.stop();
}

#[test]
fn short_requests_take_little_memory_and_time() {
    needs_linux!();
    let folder = Folder::new();
    let node = start_with(&folder, CAPPED);
    let mut line = connect(&node);
    let fill = "SETRANGE k 8000000 x";
    begins(&transaction(&mut line, fill, &["APPEND k x", "GET k"], 100), "-ERR the replies would be too long");
    begins(&transaction(&mut line, fill, &["DEL k", fill], 100), "-ERR the commands would fill in");
    assert_eq!(line.ask("EXISTS k"), ":0\r\n");
    // The value is removed again, so the result does not depend on the time that a disk takes.
    let edits = [["INCR k", "INCRBYFLOAT k 1", "APPEND k y", "GETRANGE k -2 -1"].repeat(2000), vec!["DEL k"]].concat();
    let replies = transaction(&mut line, fill, &edits, 1);
    assert!(replies.ends_with(":8002001\r\n$2\r\nyy\r\n:1\r\n"), "{replies:.200}");
    let many_keys = format!("EXISTS{}", " k".repeat(30_000));
    begins(&transaction(&mut line, "PERSIST k", &[&many_keys], 3), "-EXECABORT");

    let key = "k".repeat(4000);
    assert_eq!(ask(&mut line, &["SET", &key, "v"]), OK);
    let class = |length| format!("*[{}k]", "a".repeat(length));
    begins(&ask(&mut line, &["KEYS", &class(4_000_000)]), "-ERR pattern: 4000004 bytes");
    begins(&ask(&mut line, &["SCAN", "0", "MATCH", &class(4_000_000)]), "-ERR pattern: 4000004 bytes");
    assert_eq!(ask(&mut line, &["KEYS", &class(16_000)]), format!("*1\r\n{}", text(&key)));
    assert_eq!(ask(&mut line, &["KEYS", &format!("*{}x", &key[..2000])]), "*0\r\n");
    begins(&ask(&mut line, &["CLIENT", "SETNAME", &key]), "-ERR name: 4000 bytes");
    assert!(ask(&mut line, &["EXPIRE", "k", "1", &key]).len() < 100);
    assert!(peak(&node) < PEAK_MAX, "{} MB", peak(&node) / MB);

    // While other clients hold the memory for requests, a long one is refused and the connection goes on.
    let set = encoded(&["SET", "long", &"v".repeat(8 * MB)]);
    let mut holders = Vec::new();
    within("a request finds no memory", || {
        holders.push(connect(&node));
        holders.last_mut().unwrap().0.write_all(&set.as_bytes()[..7 * MB]).unwrap();
        let reply = ask(&mut line, &["ECHO", &set[..3 * MB]]);
        reply.starts_with("-LOADING") && reply.contains("limits.memory-max")
    });
    assert_eq!(line.ask("SET short v"), OK);
    // The writes that follow a refused one are refused too, and reads go on.
    let commands = ["SET short w\r\n", &set, "SET short x\r\n", "GET short\r\n"].map(String::from);
    let mut replies = Vec::new();
    within("a long write of a pipeline finds no memory", || {
        holders.push(connect(&node));
        holders.last_mut().unwrap().0.write_all(&set.as_bytes()[..7 * MB]).unwrap();
        replies = pipeline(&mut line, &commands);
        replies[1].starts_with("-NOTDONE")
    });
    assert!(replies[2].ends_with("an earlier write of this pipeline has failed\r\n"), "{replies:?}");
    assert_eq!([&replies[0], &replies[3]], [OK, &text("w")]);
    assert_eq!(line.ask("SET short y"), OK);
    drop(holders);
    within("there is memory again", || ask(&mut line, &["ECHO", &set[..7 * MB]]).starts_with('$'));
    node.stop();
}

#[test]
fn a_command_with_many_keys_is_a_transaction_or_is_refused() {
    needs_linux!();
    let folder = Folder::new();
    let node = start_with(&folder, &format!("{CAPPED}{SHARDS}"));
    let mut line = connect(&node);
    let keys: Vec<_> = (0..100_000).map(|number| format!("{}{number}", ["a", "z"][number % 2])).collect();
    let with = |first: &[&'static str], count| {
        Vec::from_iter(first.iter().copied().chain(keys[..count].iter().map(String::as_str)))
    };
    for first in [&["MSET"][..], &["WATCH"], &["EVAL", "return", "100000"]] {
        assert!(ask(&mut line, &with(first, 100_000)).ends_with("or 65536 arguments\r\n"));
    }
    assert_eq!(transaction(&mut line, "SET a 1", &[], 0), "*-1\r\n", "the WATCH has failed");
    assert_eq!(line.ask("DBSIZE"), ":0\r\n");
    assert_eq!(ask(&mut line, &with(&["MSETNX"], 6000)), ":1\r\n");
    assert_eq!(ask(&mut line, &with(&["EVAL", "return #KEYS", "3000"], 3000)), ":3000\r\n");
    assert_eq!(ask(&mut line, &with(&["WATCH"], 3000)), OK);
    assert_eq!(transaction(&mut line, &with(&["MSET"], 6000).join(" "), &[], 0), "*1\r\n+OK\r\n");
    assert_eq!(ask(&mut line, &with(&["DEL"], 6000)), ":3000\r\n");
    assert!(peak(&node) < PEAK_MAX, "{} MB", peak(&node) / MB);
    node.stop();
}

#[test]
fn a_script_ends_at_its_limits_and_leaves_nothing() {
    needs_linux!();
    let folder = Folder::new();
    let node = start_with(&folder, &format!("{CAPPED}{SHARDS}"));
    let mut line = connect(&node);
    // On a busy machine the time may be over before the instructions or the memory are.
    let more = "the script takes more than";
    // This table has 30 items, and a length of half a billion.
    let sparse =
        format!("local t = {{{}}} ", (0..30).map(|power| format!("[{}] = 1,", 1 << power)).collect::<String>());
    for (script, why) in [
        ("while true do end", more),
        ("while true do pcall(function() while true do end end) end", more),
        ("xpcall(function() while true do end end, function() while true do end end)", more),
        ("local t = {} while true do t[#t + 1] = {} end", more),
        ("local s = 'x' while true do pcall(function() s = s .. s end) end", more),
        ("pcall(string.rep, 'x', 2^30)", "the script takes more than 16777216 bytes"),
        ("pcall(string.find, ('a'):rep(99), ('a*'):rep(30) .. 'b')", more),
        ("string.find(('a'):rep(2^20), ('a'):rep(2^19) .. 'b', 1, true)", more),
        ("pcall(cjson.decode, '[' .. ('{},'):rep(2^20) .. '0]')", more),
        ("table.insert({}, -2^30, 1)", more),
        (&format!("{sparse} table.remove(t, 1)"), more),
        ("local t, s = {}, ('x'):rep(2^22) for i = 1, 99999 do t[i] = s end table.sort(t)", more),
        ("return ('a'):rep(2^19):find(('a?'):rep(2^19))", "pattern too complex"),
        ("local t = {} t[1] = t return t", "the script's reply has more than 100 levels"),
        ("local t = {('x'):rep(999)} for i = 1, 50 do t = {t, t} end return t", "the script's reply is too long"),
        ("for i = 1, 99 do redis.call('setrange', 'a', 8e6, 1) redis.call('del', 'a') end", "the commands would fill"),
    ] {
        let script = format!("redis.call('mset', 'a', 1, 'z', 1) {script}");
        let reply = ask(&mut line, &["EVAL", &script, "2", "a", "z"]);
        assert!(reply.starts_with(&format!("-ERR nothing is done: {why}")), "{script}: {reply}");
        assert_eq!(line.ask("DEL a z"), ":0\r\n", "{script}");
    }
    for (script, reply) in [
        ("return (''):rep(2^31 - 1)", "$0"),
        ("local first = unpack({}, 0, 2^31 - 2)", "-ERR user_script:1: too many results"),
        ("local function f() return 1 + f() end f()", "-ERR user_script:1: stack overflow"),
        ("local function f() return table.sort({1, 2}, f) end f()", "-ERR C stack overflow"),
        (&"(".repeat(60_000), "-ERR Error compiling script"),
        (&" ".repeat(70_000), "-ERR script: 70000 bytes"),
    ] {
        begins(&ask(&mut line, &["EVAL", script, "0"]), reply);
    }
    assert!(peak(&node) < PEAK_MAX, "{} MB", peak(&node) / MB);
    node.stop();
}

#[test]
fn a_client_that_vanishes_leaves_no_lock() {
    let folder = Folder::new();
    let node = start_with(&folder, SHARDS);
    let endless = "EVAL \"redis.call('set', 'a', 1) while true do end\" 2 a z\r\n";
    for unfinished in ["WATCH a z\r\nMULTI\r\nSET a 1\r\nSET z 1\r\n", endless] {
        connect(&node).send(unfinished.as_bytes());
    }
    let mut line = connect(&node);
    within("their connections are over", || line.ask("INFO clients").contains("connected_clients:1\r"));
    assert_eq!(line.ask("MSETNX a 2 z 2"), ":1\r\n");
    node.stop();
}

#[test]
fn rights_are_checked_before_anything_is_done() {
    let folder = Folder::new();
    let node = start(&folder);
    assert!(node.writes("shared/a", "v"));
    let admin = add(None, &node, &["root", "--role", "admin"]);
    let app = add(Some(&admin), &node, &["app", "--read", "shared/", "--write", "web/"]);
    let reader = add(Some(&admin), &node, &["reader", "--read", "shared/"]);
    let mut line = connect(&node);
    let set = encoded(&["SET", "web/long", &"v".repeat(20_000)]);
    let replies = pipeline(&mut line, &[set.clone(), encoded(&["AUTH", &app]), set]);
    begins(&replies[0], "-NOAUTH");
    assert_eq!(replies[1..], [OK, OK]);

    for command in [
        "MSET web/a v shared/a w",
        "DEL web/long shared/a",
        "PERSIST shared/a",
        "RENAME shared/a web/a",
        "COPY web/long shared/b",
        "COPY secret web/a",
        "WATCH web/a secret",
        "EVAL return 2 web/a shared/a",
        "EVAL_RO return 1 secret",
    ] {
        begins(&line.ask(command), "-NOPERM");
    }
    // One of them was a `WATCH`.
    assert_eq!(["MULTI", "SET web/a v", "EXEC"].map(|command| line.ask(command))[2], "*-1\r\n");
    for (early, late, reply) in [("WATCH web/a", &["MULTI", "EXEC"][..], "*-1"), ("SELECT 1", &["FLUSHDB"], "-NOPERM")]
    {
        let mut line = connect(&node);
        begins(&line.ask(early), "-NOAUTH");
        assert_eq!(ask(&mut line, &["AUTH", &app]), OK);
        begins(&late.iter().fold(String::new(), |_, command| line.ask(command)), reply);
    }
    assert_eq!(line.ask("KEYS *"), format!("*2\r\n{}{}", text("shared/a"), text("web/long")));
    assert_eq!(line.ask("FLUSHDB"), OK);
    assert_eq!(line.ask("KEYS *"), format!("*1\r\n{}", text("shared/a")));

    assert_eq!(ask(&mut line, &["AUTH", &reader]), OK);
    begins(&line.ask("FLUSHALL"), "-NOPERM");
    let growing = ["APPEND shared/a x", "GET shared/a"];
    begins(&transaction(&mut line, "SETRANGE shared/a 8000000 x", &growing, 100), "-NOPERM");
    assert_eq!(line.ask("GET shared/a"), text("v"));
    node.stop();
}

/// Each of these commands has a few bytes, and makes the store write a whole value again.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn ttls_of_long_values_change_in_bounded_memory() {
    let folder = Folder::new();
    let node = start_with(&folder, CAPPED);
    let mut line = connect(&node);
    let (keys, value) = (Vec::from_iter((0..64).map(|number| format!("k{number}"))), "v".repeat(3 * MB));
    for key in &keys {
        within("a value is written", || ask(&mut line, &["SET", key, &value]) == OK);
    }
    let commands: Vec<_> = keys.iter().map(|key| encoded(&["EXPIRE", key, "3600"])).collect();
    for (key, reply) in keys.iter().zip(pipeline(&mut line, &commands)) {
        // On a slow disk not all are answered in time.
        if reply != ":1\r\n" {
            within("the key has a lifetime", || line.ask(&format!("EXPIRE {key} 3600 NX")).starts_with(':'));
        }
    }
    assert!(peak(&node) < PEAK_MAX, "{} MB", peak(&node) / MB);
    node.stop();
}
