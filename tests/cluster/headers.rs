//! The headers of RFC 9110 on all routes: each is obeyed or refused.

use std::{io::Read, net::Shutdown};

use crate::{
    conditions::{ask, tag},
    support::{Folder, Line, Node, single, within},
};

/// All that a node sends to a client that closes its side after this request.
fn half_closed(node: &Node, request: &str) -> String {
    let (mut line, mut answers) = (Line::open(&node.plan.address()), String::new());
    line.send(request.as_bytes());
    line.0.shutdown(Shutdown::Write).unwrap();
    line.0.read_to_string(&mut answers).unwrap();
    answers
}

#[test]
fn reads_obey_their_headers() {
    let folder = Folder::new();
    let node = single(&folder, "");
    within("the cluster knows versions", || ask(&node, "PUT", "/kv/k", "", "").status == 200);
    let current = tag(&ask(&node, "PUT", "/kv/k", "", "0123456789"));
    for (path, headers, status, part) in [
        ("/kv/k", "if-match: \"999\"", 412, "does not hold"),
        ("/kv/k", "if-match: \"999\", CURRENT", 200, "0123456789"),
        ("/kv/k", "if-none-match: \"999\"\r\nif-none-match: CURRENT", 304, "etag: "),
        ("/kv/k", "if-modified-since: Sat, 29 Oct 2094 19:43:31 GMT", 200, "0123456789"),
        ("/kv/k", "range: bytes=2-3", 206, "content-range: bytes 2-3/10\r\n"),
        ("/kv/k", "range: bytes=-3\r\nif-range: CURRENT", 206, "\r\n\r\n789"),
        ("/kv/k", "range: bytes=-3\r\nif-range: \"999\"", 200, "0123456789"),
        ("/kv/k", "range: bytes=10-", 416, "content-range: bytes */10\r\n"),
        ("/kv/missing", "if-match: *", 404, "missing"),
        ("/get?key=k", "if-match: W/CURRENT", 412, "does not hold"),
        ("/get?key=k", "if-none-match: CURRENT", 304, "etag: "),
        ("/get?key=missing", "if-match: *", 412, "missing"),
        ("/get?key=missing", "if-none-match: *", 200, "\"found\":false"),
        ("/scan", "if-match: CURRENT", 412, "no ETag"),
        ("/scan?limit=1&limit=1", "if-none-match: CURRENT", 200, "0123456789"),
        ("/stores", "if-none-match: *", 304, ""),
        ("/stores?id=1", "if-match: *", 200, "warning: 299"),
        ("/status?_=1700000000", "accept: */*", 200, "healthy"),
    ] {
        let answer = ask(&node, "GET", path, &(headers.replace("CURRENT", &current) + "\r\n"), "");
        let text = format!("{}{}", answer.head, answer.body);
        assert!(answer.status == status && text.contains(part), "{path} {headers}: {text}");
        assert!(answer.head.contains("cache-control: no-store"), "{path}: {text}");
    }

    for path in ["/kv/k", "/get?key=k", "/scan", "/export", "/ready", "/health", "/version", "/config", "/ui/"] {
        let head = half_closed(&node, &format!("HEAD {path} HTTP/1.1\r\nhost: x\r\n\r\n"));
        let length = format!("content-length: {}\r\n", ask(&node, "GET", path, "", "").body.len());
        assert!(head.starts_with("HTTP/1.1 200") && head.contains(&length) && head.ends_with("\r\n\r\n"), "{head}");
    }
    assert!(ask(&node, "PUT", "/config", "", "").head.contains("allow: GET, HEAD, POST\r\n"));
    node.stop();
}

#[test]
fn writes_refuse_headers_that_they_cannot_obey() {
    let folder = Folder::new();
    let node = single(&folder, "");
    let set = r#"{"key":"k","value":"v"}"#;
    for (method, path, body) in [("PUT", "/kv/k", "v"), ("POST", "/set", set), ("POST", "/import?key-bytes=1", "kv")] {
        for (header, status) in [
            ("content-range: bytes 2-2/10", 400),
            ("range: bytes=2-2", 400),
            ("ttl: 30s", 400),
            ("idempotency-key: 1\r\nidempotency-key: 2", 400),
            ("content-encoding: gzip", 415),
            ("content-encoding: identity, br", 415),
            ("expect: 200-ok", 417),
            ("transfer-encoding: gzip, chunked", 501),
        ] {
            let answer = ask(&node, method, path, &format!("{header}\r\n"), body);
            let name = header.split(':').next().unwrap();
            assert!(answer.status == status && answer.body.contains(name), "{path} {header}: {answer:?}");
        }
    }
    let setting = "\u{feff}{\"key\":\"max-replicas\",\"value\":\"1\"}";
    for path in ["/config", "/users", "/operators", "/prophet", "/split", "/export"] {
        let answer = ask(&node, "POST", path, "if-match: \"1\"\r\n", setting);
        assert!(answer.status == 400 && answer.body.contains("if-match"), "{path}: {answer:?}");
    }
    assert!(node.has_nothing_at("k"));

    assert_eq!(ask(&node, "POST", "/config", "", setting).status, 200);
    assert_eq!(ask(&node, "POST", "/set", "content-encoding: UTF-8\r\n", &format!("\u{feff}{set}")).status, 200);
    assert!(node.reads("k", "v"));
    let delete = "POST /delete HTTP/1.1\r\nhost: x\r\ntransfer-encoding: chunked\r\n\r\n3\r\n{\"k\r\n8\r\ney\":\"k\"}\r\n0\r\n\r\n";
    let answers = half_closed(&node, &format!("{delete}GET /get?key=k HTTP/1.1\r\nhost: x\r\n\r\n"));
    assert!(answers.matches("200 OK").count() == 2 && answers.ends_with("\"found\":false}"), "{answers}");
    node.stop();
}
