//! The headers of RFC 9110 on all routes: each is obeyed or refused.

use std::{
    io::Read,
    net::{Shutdown, TcpStream},
};

use crate::{
    conditions::{ask, tag},
    support::{Folder, Line, Node, Plan, next_host, single, within},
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

#[test]
fn a_write_with_an_unknown_parameter_is_refused() {
    let folder = Folder::new();
    let node = single(&folder, "");
    within("it serves", || node.writes("k", "old"));
    let (set, key) = (r#"{"key":"k","value":"v"}"#, r#"{"key":"k"}"#);
    let writes = [
        ("POST", "/set?", set),
        ("POST", "/delete?", key),
        ("PUT", "/kv/k?", "v"),
        ("DELETE", "/kv/k?", ""),
        ("POST", "/txn?", r#"{"then":[{"op":"delete","key":"k"}]}"#),
        ("POST", "/batch?", r#"{"op":"delete","key":"k"}"#),
        ("POST", "/import?key-bytes=1&", "kv"),
        ("POST", "/delete-range?", r#"{"prefix":"k"}"#),
        ("POST", "/split?", key),
        ("POST", "/config?", r#"{"key":"max-replicas","value":"1"}"#),
        ("POST", "/prophet?", r#"{"lost":[]}"#),
    ];
    for (method, target, body) in writes {
        for query in ["cas=0", "prevExist=false", "expires=30", "dry=true", "pretty", "_=1&tll=1s", "_=1?ttl=1s"] {
            let answer = ask(&node, method, &format!("{target}{query}"), "", body);
            assert_eq!(answer.status, 400, "{target}{query}: {answer:?}");
        }
    }
    assert!(node.reads("k", "old"));

    for (method, target, body) in writes.into_iter().chain([("GET", "/get?key=k&", "")]) {
        let answer = ask(&node, method, &format!("{target}_=123"), "", body);
        let warning = "warning: 299 - \"unknown parameters had no effect: _\"\r\n";
        assert!(answer.status == 200 && answer.head.contains(warning), "{target}: {answer:?}");
    }
    let many = ask(&node, "GET", &format!("/status?a\\b&{}", vec!["n".repeat(200); 30].join("&")), "", "");
    assert!(many.status == 200 && many.head.contains("no effect: a%5Cb, nn") && many.head.len() < 2048, "{many:?}");
}

#[test]
fn a_head_over_its_limit_is_refused() {
    let folder = Folder::new();
    let node = single(&folder, "");
    for (bytes, status) in [(63 << 10, 200), (64 << 10, 431), (100_000, 431)] {
        let header = format!("filler: {}\r\n", "x".repeat(bytes));
        assert_eq!(ask(&node, "GET", "/version", &header, "").status, status, "{bytes} bytes");
    }
}

#[test]
fn an_event_source_gets_a_transient_refusal_as_a_stream_that_ends() {
    let folder = Folder::new();
    let full = single(&folder, "[limits]\nwatchers-max = 0\n");
    let lonely = Plan::store(&folder.0, &next_host(), &[&next_host()]).start();
    within("it listens", || TcpStream::connect(lonely.plan.address()).is_ok());
    let browser = "accept: text/event-stream\r\n";
    for (node, path) in [(&full, "/watch?key=k"), (&lonely, "/watch?key=k"), (&lonely, "/ui/events")] {
        let answer = ask(node, "GET", path, browser, "");
        assert!(answer.status == 200 && answer.head.contains("content-type: text/event-stream"), "{path}: {answer:?}");
        assert!(answer.body.starts_with("retry: 1000\nevent: error\ndata: {\"error\":"), "{answer:?}");
        assert!(answer.body.ends_with("\"code\":\"unavailable\"}\n\n"), "{answer:?}");
        for program in ["", "accept: */*\r\n", "accept: text/event-stream, application/json\r\n"] {
            assert_eq!(ask(node, "GET", path, program, "").status, 503, "{path} {program}");
        }
    }
    let resumed = ask(&lonely, "GET", "/watch", &format!("{browser}last-event-id: AQID\r\n"), "");
    assert!(resumed.body.ends_with("}\nid: AQID\n\n"), "{resumed:?}");
    assert_eq!(ask(&full, "GET", "/watch?token=AQID", browser, "").status, 400);
    assert_eq!(ask(&full, "POST", "/watch", browser, "{}").status, 503);
}

/// `tests/soak/nginx.sh` tries a real proxy and a real browser.
#[test]
fn the_console_and_pools_of_connections_work_behind_a_proxy() {
    let folder = Folder::new();
    let node = single(&folder, "");
    within("it serves", || node.writes("k", "v"));
    let from_page = |method, headers: &str| {
        ask(&node, method, "/delete", &format!("origin: http://proxy.example\r\n{headers}"), r#"{"key":"k"}"#)
    };
    assert_eq!(from_page("POST", "").status, 403);
    assert_eq!(from_page("POST", "matrixkv-same-origin: 1\r\nsec-fetch-site: cross-site\r\n").status, 403);
    let preflight = from_page("OPTIONS", "access-control-request-headers: matrixkv-same-origin\r\n");
    assert!(preflight.status == 405 && !preflight.head.contains("access-control"), "{preflight:?}");
    assert_eq!(from_page("POST", "matrixkv-same-origin: 1\r\n").status, 200);

    for path in ["/ui/events", "/watch"] {
        assert!(ask(&node, "GET", path, "", "").head.contains("x-accel-buffering: no\r\n"), "{path}");
    }
    assert!(ask(&node, "GET", "/health", "connection: Keep-Alive\r\n", "").head.contains("keep-alive: timeout=9\r\n"));
}
