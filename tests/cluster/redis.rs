//! The Redis protocol, byte by byte. `tests/soak/redis.sh` runs clients that others have written.

use std::{io::Read, thread::sleep, time::Duration};

use crate::support::{Folder, Line, Node, Plan, lives, next_host, within};

pub fn start(folder: &Folder) -> Node {
    start_with(folder, "")
}

/// With `before` in front of the sections of its configuration.
pub fn start_with(folder: &Folder, before: &str) -> Node {
    let host = next_host();
    let mut node = Plan::member(&folder.0, &host, "", &format!("{before}[redis]\naddr = \"{host}:6379\"")).start();
    node.wait_until_ready();
    // A new cluster has the version of its founder, which knows TTLs, as soon as it is ready.
    let mut line = connect(&node);
    assert_eq!(line.ask("SET ready yes PX 1"), "+OK\r\n");
    within("the key is gone", || line.ask("EXISTS ready") == ":0\r\n");
    node
}

pub fn connect(node: &Node) -> Line {
    Line::open(&format!("{}:6379", node.plan.host))
}

/// A command as clients send it.
pub fn encoded(words: &[&str]) -> String {
    let texts: String = words.iter().map(|word| text(word)).collect();
    format!("*{}\r\n{texts}", words.len())
}

/// An argument, or the reply with this value.
pub fn text(value: &str) -> String {
    format!("${}\r\n{value}\r\n", value.len())
}

impl Line {
    /// The reply to a command that is typed.
    pub fn ask(&mut self, command: &str) -> String {
        self.send(format!("{command}\r\n").as_bytes());
        self.reply()
    }

    /// One reply as it was sent.
    pub fn reply(&mut self) -> String {
        let mut head = String::new();
        while !head.ends_with("\r\n") {
            let mut byte = [0];
            self.0.read_exact(&mut byte).unwrap();
            head.push(byte[0].into());
        }
        let count = || head[1..].trim_end().parse::<i64>().unwrap();
        match &head[..1] {
            "$" if count() >= 0 => {
                let mut text = vec![0; count() as usize + 2];
                self.0.read_exact(&mut text).unwrap();
                head + &String::from_utf8(text).unwrap()
            }
            "*" => (0..count()).fold(head.clone(), |all, _| all + &self.reply()),
            "%" => (0..2 * count()).fold(head.clone(), |all, _| all + &self.reply()),
            _ => head,
        }
    }
}

#[test]
fn commands_have_the_replies_of_redis() {
    let folder = Folder::new();
    let node = start(&folder);
    let mut line = connect(&node);
    for (command, reply) in [
        ("PING", "+PONG\r\n"),
        ("GET k", "$-1\r\n"),
        ("SET k v", "+OK\r\n"),
        ("set k w XX GET", "$1\r\nv\r\n"),
        ("SETNX k x", ":0\r\n"),
        ("APPEND k ay", ":3\r\n"),
        ("GETRANGE k 1 -1", "$2\r\nay\r\n"),
        ("SETRANGE k 0 sa", ":3\r\n"),
        ("GETDEL k", "$3\r\nsay\r\n"),
        ("INCRBY n 41", ":41\r\n"),
        ("INCR n", ":42\r\n"),
        ("INCRBYFLOAT n 0.1", "$4\r\n42.1\r\n"),
        ("INCR n", "-ERR value is not an integer or out of range\r\n"),
        ("MSET a 1 b 2 a 3", "+OK\r\n"),
        ("MGET a b c", "*3\r\n$1\r\n3\r\n$1\r\n2\r\n$-1\r\n"),
        ("EXISTS a a b c", ":3\r\n"),
        ("TTL a", ":-1\r\n"),
        ("EXPIRE a 100 XX", ":0\r\n"),
        ("EXPIRE a 100", ":1\r\n"),
        ("TTL a", ":100\r\n"),
        ("PERSIST a", ":1\r\n"),
        ("TTL a", ":-1\r\n"),
        ("TTL c", ":-2\r\n"),
        ("SCAN 0 MATCH [ab] COUNT 100", "*2\r\n$1\r\n0\r\n*2\r\n$1\r\na\r\n$1\r\nb\r\n"),
        ("SCAN 99", "-ERR this node does not know the cursor (any more); begin with 0 again\r\n"),
        ("DBSIZE", ":3\r\n"),
        ("MULTI", "+OK\r\n"),
        ("SET a 5", "+QUEUED\r\n"),
        ("INCR a", "+QUEUED\r\n"),
        ("EXEC", "*2\r\n+OK\r\n:6\r\n"),
        ("MULTI", "+OK\r\n"),
        ("INCR a", "+QUEUED\r\n"),
        ("INCR b", "+QUEUED\r\n"),
        ("EXEC", "*2\r\n:7\r\n:3\r\n"),
        ("MGET a b", "*2\r\n$1\r\n7\r\n$1\r\n3\r\n"),
        ("DEL a b c", ":2\r\n"),
        ("FLUSHALL help", "-ERR syntax error\r\n"),
        ("FLUSHDB async", "+OK\r\n"),
        ("FLUSHDB", "+OK\r\n"),
        ("KEYS *", "*0\r\n"),
        ("SELECT 1", "-ERR DB index is out of range\r\n"),
        ("SELECT 0", "+OK\r\n"),
        ("HELLO 3 SETNAME me", ""),
        ("GET k", "_\r\n"),
        ("QUIT", "+OK\r\n"),
    ] {
        let actual = line.ask(command);
        assert!(actual == reply || reply.is_empty(), "{command}: {actual:?} instead of {reply:?}");
    }
    assert!(line.is_closed());
    node.stop();
}

#[test]
fn a_key_is_removed_after_its_ttl() {
    let folder = Folder::new();
    let node = start(&folder);
    let mut line = connect(&node);
    let short = lives(400, || assert_eq!(line.ask("SET short 1 PX 400"), "+OK\r\n"));
    assert_eq!(line.ask("SET long 1 EX 100"), "+OK\r\n");
    assert_eq!(line.ask("SET kept 1 PX 400"), "+OK\r\n");
    assert_eq!(line.ask("SET kept 2"), "+OK\r\n");
    short(line.ask("EXISTS short") == ":1\r\n");
    within("the key is gone", || line.ask("GET short") == "$-1\r\n");
    // The node starts again, and knows the TTLs that are left.
    let later = lives(2000, || assert_eq!(line.ask("SET later 1 PX 2000"), "+OK\r\n"));
    let mut node = node.stop().start();
    node.wait_until_ready();
    let mut line = connect(&node);
    later(line.ask("EXISTS later") == ":1\r\n");
    within("the key is gone", || line.ask("GET later") == "$-1\r\n");
    assert_eq!(line.ask("EXISTS long kept"), ":2\r\n");
    node.stop();
}

/// Commands on one key run in their order, and a watched key that was changed ends the transaction.
#[test]
fn many_commands_arrive_at_once() {
    let folder = Folder::new();
    let node = start(&folder);
    let mut line = connect(&node);
    let all: String = (0..500).map(|n| format!("SET k{} {n}\r\nINCR n\r\nGET k{}\r\n", n % 7, n % 7)).collect();
    line.send(all.as_bytes());
    for n in 0..500 {
        let value = n.to_string();
        assert_eq!(line.reply(), "+OK\r\n");
        assert_eq!(line.reply(), format!(":{}\r\n", n + 1));
        assert_eq!(line.reply(), format!("${}\r\n{value}\r\n", value.len()));
    }
    let mut other = connect(&node);
    assert_eq!(line.ask("WATCH n"), "+OK\r\n");
    assert_eq!(other.ask("INCR n"), ":501\r\n");
    assert_eq!((line.ask("MULTI"), line.ask("INCR n")), ("+OK\r\n".into(), "+QUEUED\r\n".into()));
    assert_eq!(line.ask("EXEC"), "*-1\r\n");
    assert_eq!(line.ask("GET n"), "$3\r\n501\r\n");
    node.stop();
}

#[test]
fn a_malformed_command_is_refused_and_takes_no_memory() {
    let folder = Folder::new();
    let node = start(&folder);
    for (bytes, part) in [
        (&b"*10000000000\r\n"[..], "invalid multibulk length"),
        (b"*1000000000\r\n", "invalid multibulk length"),
        (b"*1\r\n$999999999999\r\n", "invalid bulk length"),
        (b"*1\r\nGET\r\n", "expected '$', got 'G'"),
        (&[b'x'; 70_000], "too big inline request"),
    ] {
        let mut line = connect(&node);
        line.send(bytes);
        let actual = line.reply();
        assert!(actual.contains(part), "{actual}");
    }
    // Half a request, and then nothing: the others go on.
    let mut half = connect(&node);
    half.send(b"*2\r\n$3\r\nGET\r\n$100\r\nabc");
    sleep(Duration::from_millis(50));
    let mut line = connect(&node);
    let actual = line.ask("NOSUCH a b");
    assert!(actual.starts_with("-ERR unknown command 'NOSUCH'"), "{actual}");
    assert!(line.ask(&format!("SET {} v", "k".repeat(5000))).starts_with("-ERR key: 5000 bytes"));
    assert_eq!(line.ask("PING"), "+PONG\r\n");
    node.stop();
}
