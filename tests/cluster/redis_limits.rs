//! The limits of the Redis port: long pipelines work, and no short request takes much memory or time.

use std::io::Write as _;

use crate::{
    memory::{MB, peak},
    memory_cap::{CAPPED, PEAK_MAX},
    redis::{connect, encoded, start, start_with, text},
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
    begins(&ask(&mut line, &mget(300)), "-ERR the values have more than 16777216 bytes");
    begins(&ask(&mut line, &mget(100)), &format!("*100\r\n{}", text(&value("k000"))));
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
    drop(holders);
    within("there is memory again", || ask(&mut line, &["ECHO", &set[..7 * MB]]).starts_with('$'));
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

    for command in ["MSET web/a v shared/a w", "DEL web/long shared/a", "PERSIST shared/a"] {
        begins(&line.ask(command), "-NOPERM");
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
fn lifetimes_of_long_values_change_in_bounded_memory() {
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
