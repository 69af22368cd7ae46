//! Bodies and answers that are long, announced or unread: the node refuses early, and holds little for them.

use std::{io::Write, thread::sleep, time::Duration};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use matrixkv_client::row_format::escape;

use crate::{
    conditions::ask,
    memory::peak,
    support::{Folder, Line, Node, asked, single, within},
    users::add,
};

const MB: usize = 1 << 20;

/// No answer of these tests comes from a time-out.
const SMALL_NODE: &str = "[limits]\nmemory-max = \"64MB\"\nrequest-deadline = \"1h\"\nheader-timeout = \"1h\"\n";

/// A connection on which a request has been sent up to its body.
fn announce(node: &Node, request: &str, headers: &str, bytes: usize) -> Line {
    let mut line = Line::open(&node.plan.address());
    line.send(format!("{request} HTTP/1.1\r\nhost: x\r\n{headers}content-length: {bytes}\r\n\r\n").as_bytes());
    line
}

#[test]
fn a_body_is_refused_before_it_is_sent() {
    let folder = Folder::new();
    let node = single(&folder, SMALL_NODE);
    for request in ["PUT /kv/k", "DELETE /kv/k", "POST /set", "POST /import?key-bytes=1", "POST /users", "GET /stores"]
    {
        for expect in ["", "expect: 100-continue\r\n"] {
            let answer = announce(&node, request, expect, 10 << 30).answer();
            assert!(answer.status == 413 && answer.head.contains("connection: close"), "{request}: {answer:?}");
        }
    }
    assert_eq!(announce(&node, "PUT /kv/k", "", 8 * MB + 1).answer().status, 413);
    assert_eq!(announce(&node, "POST /config", "", MB + 1).answer().status, 413);

    let mut asking = announce(&node, "POST /delete", "expect: 100-continue\r\n", 11);
    assert_eq!(asking.answer().status, 100);
    asking.send(br#"{"key":"k"}"#);
    assert!(asking.answer().status == 200 && asking.is_served());

    // Many clients send all of a body before they read.
    let mut blind = announce(&node, "PUT /kv/k", "", 40 * MB);
    blind.send(&vec![0; 40 * MB]);
    assert_eq!(blind.answer().status, 413);

    let admin = add(None, &node, &["root", "--role", "admin"]);
    let bearer = |arguments: &[&str]| format!("authorization: Bearer {}\r\n", add(Some(&admin), &node, arguments));
    let (reader, writer) = (bearer(&["reader", "--read", "app/"]), bearer(&["writer", "--write", "app/"]));
    for (request, token, status) in [
        ("POST /set", "", 401),
        ("POST /set", &reader, 403),
        ("POST /delete", &reader, 403),
        ("POST /import?key-bytes=5", &reader, 403),
        ("PUT /kv/other", &writer, 403),
        ("POST /config", &writer, 403),
    ] {
        assert_eq!(announce(&node, request, token, 1000).answer().status, status, "{request}");
    }
    node.stop();
}

#[test]
fn json_takes_no_more_memory_than_its_bytes() {
    needs_linux!();
    let folder = Folder::new();
    let node = single(&folder, SMALL_NODE);
    let before = peak(&node);
    let numbers = format!("{{\"key\":\"k\",\"value\":[{}0]}}", "0,".repeat(MB));
    assert_eq!(node.request("POST", "/set", numbers.as_bytes()).status, 400);
    assert!(peak(&node) - before < 20 * MB, "a list of 2 MB took {} MB", (peak(&node) - before) / MB);

    let value = [&b"\x01\xff\t\""[..], "\u{20ac}".as_bytes()].concat().repeat(20_000);
    within("the value is written", || node.request("PUT", "/kv/k", &value).status == 200);
    for row in [&asked(&node, "/get?key=k"), &asked(&node, "/scan")["rows"][0]] {
        assert!(row.get("value").is_none(), "a value that is not UTF-8 has no text");
        assert!(row["value-base64"] == BASE64_STANDARD.encode(&value));
    }
    assert!(asked(&node, "/export")["rows"] == format!("k\t{}\n", escape(&value)));

    // With their escapes these answers have 12 MB each, which is more than all answers may have.
    assert_eq!(node.request("PUT", "/kv/k", &vec![1; 2 * MB]).status, 200);
    let mut unread = ["GET /get?key=k", "GET /scan", "GET /export"].map(|request| announce(&node, request, "", 0));
    for line in &mut unread {
        let mut status = [0; "HTTP/1.1 200".len()];
        std::io::Read::read_exact(&mut line.0, &mut status).unwrap();
        assert_eq!(&status, b"HTTP/1.1 200");
    }
    drop(unread);
    node.stop();
}

#[test]
fn long_heads_and_open_consoles_are_bounded() {
    let folder = Folder::new();
    let node = single(&folder, SMALL_NODE);
    let long = format!("a: {}\r\n", "b".repeat(60_000));
    let mut endless = Vec::new();
    within("a long head is refused", || {
        endless.extend((0..20).map(|_| {
            let mut line = Line::open(&node.plan.address());
            line.0.write_all(format!("GET /health HTTP/1.1\r\n{long}").as_bytes()).unwrap();
            line
        }));
        assert!(endless.len() <= 600, "the node takes 36 MB of heads");
        ask(&node, "GET", "/health", &long, "").body.contains("limits.memory-max")
            // An `EventSource` would stop for good at a 503.
            && ask(&node, "GET", "/watch", &long, "").status == 0
    });
    assert!(node.writes("k", "v"), "short heads are not counted");
    drop(endless);
    within("there is memory again", || ask(&node, "GET", "/health", &long, "").status == 200);

    let mut consoles: Vec<_> = (0..64).map(|_| announce(&node, "GET /ui/events", "", 0)).collect();
    assert!(consoles.iter_mut().all(|console| console.answer().status == 200));
    assert_eq!(announce(&node, "GET /ui/events", "", 0).answer().status, 503);
    let browser = announce(&node, "GET /ui/events", "accept: text/event-stream\r\n", 0).answer();
    assert!(browser.status == 200 && browser.body.contains("64 consoles"), "{browser:?}");
    drop(consoles);
    within("a console has a place again", || announce(&node, "GET /ui/events", "", 0).answer().status == 200);
    node.stop();
}

/// The pause is longer than the time after which a silent node is given up, and than the time for a head.
#[test]
#[ignore = "long: run by `just soak`"]
fn a_slow_reader_gets_its_whole_answer() {
    let folder = Folder::new();
    let node = single(&folder, "");
    let value = "v".repeat(8 * MB);
    within("the value is written", || node.request("PUT", "/kv/k", value.as_bytes()).status == 200);
    let lines = ["GET /kv/k", "GET /get?key=k"].map(|request| announce(&node, request, "", 0));
    sleep(Duration::from_secs(15));
    for mut line in lines {
        assert!(line.answer().body.contains(&value));
    }
    node.stop();
}
