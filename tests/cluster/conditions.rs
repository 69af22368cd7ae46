//! `/kv/KEY`: raw bytes, versions and conditions.

use std::assert_matches;

use crate::support::{Answer, Folder, Line, Node, PATIENCE, lives, single, within};

/// Asks for `/kv/KEY` with the header lines `headers`.
fn kv(node: &Node, method: &str, key: &str, headers: &str, body: &str) -> Answer {
    ask(node, method, &format!("/kv/{key}"), headers, body)
}

pub fn ask(node: &Node, method: &str, path: &str, headers: &str, body: &str) -> Answer {
    let mut line = Line::open(&node.plan.address());
    let length = body.len();
    let head = format!("{method} {path} HTTP/1.1\r\nhost: x\r\n{headers}content-length: {length}\r\n\r\n");
    line.send(&[head.as_bytes(), body.as_bytes()].concat());
    line.answer()
}

pub fn tag(answer: &Answer) -> String {
    let tag = answer.head.lines().find_map(|line| line.strip_prefix("etag: "));
    tag.unwrap_or_else(|| panic!("{answer:?}")).to_owned()
}

#[test]
fn a_write_may_have_a_condition() {
    let folder = Folder::new();
    let node = single(&folder, "");
    let missing = kv(&node, "GET", "a%2Fb/c", "", "");
    assert!(missing.status == 404 && missing.body.contains("\"found\":false"), "{missing:?}");
    assert_eq!(kv(&node, "PUT", "a%2Fb/c", "if-match: *\r\n", "0").status, 412);
    let first = kv(&node, "PUT", "a%2Fb/c", "if-none-match: *\r\n", "1");
    assert_eq!(first.status, 200, "{first:?}");
    let again = kv(&node, "PUT", "a%2Fb/c", "if-none-match: *\r\n", "2");
    assert_eq!((again.status, tag(&again)), (412, tag(&first)));
    assert!(node.reads("a/b/c", "1"), "the other paths show the same keys");

    assert!(node.writes("a/b/c", "3"));
    let stale = kv(&node, "PUT", "a/b/c", &format!("if-match: {}\r\n", tag(&first)), "4");
    assert_eq!(stale.status, 412, "{stale:?}");
    let read = kv(&node, "GET", "a/b/c", "", "");
    assert_eq!((read.status, read.body.as_str()), (200, "3"));
    let known = format!("if-none-match: {}\r\n", tag(&read));
    assert_eq!(kv(&node, "GET", "a/b/c", &known, "").status, 304);
    let newest = format!("if-match: {}\r\n", tag(&read));
    assert_eq!(kv(&node, "PUT", "a/b/c", &newest, "4").status, 200);
    assert_eq!(kv(&node, "DELETE", "a/b/c", &newest, "").status, 412);
    assert_eq!(kv(&node, "DELETE", "a/b/c", "", "").status, 200);
    assert!(node.has_nothing_at("a/b/c"));

    for (method, headers, status) in
        [("PUT", "if-match: 3\r\n", 400), ("DELETE", "if-none-match: 3\r\n", 400), ("PATCH", "", 405)]
    {
        let answer = kv(&node, method, "k", headers, "");
        assert_eq!(answer.status, status, "{answer:?}");
    }
    node.stop();
}

#[test]
fn each_route_of_a_key_obeys_conditions_and_ttls() {
    let folder = Folder::new();
    let node = single(&folder, "");
    within("the cluster knows lifetimes", || kv(&node, "PUT", "k?ttl=1h", "", "").status == 200);
    let writes = [
        ("PUT", "/kv/k", "new", Some("new")),
        ("POST", "/set", r#"{"key":"k","value":"new"}"#, Some("new")),
        ("POST", "/import?key-bytes=1", "knew", Some("new")),
        ("DELETE", "/kv/k", "", None),
        ("POST", "/delete", r#"{"key":"k"}"#, None),
    ];
    let conditions = [
        ("if-match: STALE", 412),
        ("if-match: CURRENT", 200),
        ("if-match: \"99999\", CURRENT, STALE", 200),
        ("if-match: STALE\r\nif-match: CURRENT", 200),
        ("if-match: \"99999\", STALE", 412),
        ("if-match: W/CURRENT", 412),
        ("if-none-match: *", 412),
        ("if-none-match: STALE", 200),
        ("if-none-match: \"99999\"", 200),
        ("if-none-match: STALE, W/CURRENT", 412),
        ("if-match: *\r\nif-none-match: CURRENT", 412),
        ("if-unmodified-since: Sat, 29 Oct 1994 19:43:31 GMT", 400),
    ];
    let stale = tag(&kv(&node, "GET", "k", "", ""));
    for (method, path, body, value) in writes {
        for (condition, status) in conditions {
            let current = tag(&kv(&node, "PUT", "k", "", "old"));
            let headers = condition.replace("STALE", &stale).replace("CURRENT", &current) + "\r\n";
            let answer = ask(&node, method, path, &headers, body);
            assert_eq!(answer.status, status, "{method} {path} {condition}: {answer:?}");
            assert!(status != 412 || tag(&answer) == current, "{answer:?}");
            let left = if status == 200 { value } else { Some("old") };
            assert!(left.map_or_else(|| node.has_nothing_at("k"), |left| node.reads("k", left)), "{path} {condition}");
        }
    }
    assert_eq!(ask(&node, "POST", "/set?ttl=1h", "", r#"{"key":"k","value":"v"}"#).status, 200);
    assert!(kv(&node, "GET", "k", "", "").head.contains("\nttl: "));
    node.stop();
}

#[test]
fn a_write_with_an_id_may_be_sent_again() {
    let folder = Folder::new();
    let node = single(&folder, "");
    let id = "idempotency-key: 7c1f\r\n";
    let first = kv(&node, "PUT", "a", id, "1");
    assert!(node.writes("a", "2"));
    let copy = kv(&node, "PUT", "a", id, "1");
    assert_eq!((copy.status, tag(&copy)), (200, tag(&first)), "{copy:?}");
    assert!(node.reads("a", "2"), "the copy changed nothing");
    let changed = kv(&node, "PUT", "a", id, "3");
    assert!(changed.status == 422 && changed.body.contains("idempotency-key-reused"), "{changed:?}");
    assert_eq!(kv(&node, "PUT", "a?ttl=1h", id, "1").status, 422);
    assert_eq!(kv(&node, "PUT", "a", &format!("{id}if-match: *\r\n"), "1").status, 422);
    assert_eq!(kv(&node, "DELETE", "a", id, "").status, 422);
    assert!(node.reads("a", "2"), "no changed request is applied");
    assert_eq!(kv(&node, "DELETE", "a", "idempotency-key: other\r\n", "").status, 200);
    assert_eq!(kv(&node, "PUT", "a", id, "1").status, 200);
    assert!(node.has_nothing_at("a"), "the key remembers its writes");
    assert_eq!(ask(&node, "POST", "/set", id, r#"{"key":"a","value":"1"}"#).status, 200);
    assert!(node.has_nothing_at("a"), "a copy may come by another route");

    // Each of these takes two tries, and its copy must repeat both.
    for (name, condition) in [(1, "if-none-match: \"0\""), (2, "if-match: \"99999\", KNOWN")] {
        let known = tag(&kv(&node, "PUT", "b", "", "old"));
        let headers = format!("idempotency-key: {name}\r\n{}\r\n", condition.replace("KNOWN", &known));
        let first = kv(&node, "PUT", "b", &headers, "new");
        assert!(node.reads("b", "new") && node.writes("b", "newer"), "{first:?}");
        let copy = kv(&node, "PUT", "b", &headers, "new");
        assert_eq!((copy.status, tag(&copy)), (200, tag(&first)), "{copy:?}");
        assert_eq!(kv(&node, "PUT", "b", &headers, "changed").status, 422);
        assert!(node.reads("b", "newer"), "{condition}");
    }
    let elsewhere = ask(&node, "POST", "/split", id, r#"{"key":"a"}"#);
    assert!(elsewhere.status == 400 && elsewhere.body.contains("only PUT and DELETE"), "{elsewhere:?}");
    let nameless = kv(&node, "PUT", "a", "idempotency-key: \r\n", "1");
    assert!(nameless.status == 400 && nameless.body.contains("1 to 255"), "{nameless:?}");
    node.stop();
}

/// Each client reads a number and replaces it by the next one, unless another client was faster.
#[test]
fn counters_lose_nothing() {
    const CLIENTS: usize = 4;
    const ADDED: usize = 25;
    let folder = Folder::new();
    let node = single(&folder, "");
    assert_eq!(kv(&node, "PUT", "n", "", "0").status, 200);
    let add = || {
        let mut left = ADDED;
        while left > 0 {
            let read = kv(&node, "GET", "n", "", "");
            let next = (read.body.parse::<usize>().unwrap() + 1).to_string();
            let written = kv(&node, "PUT", "n", &format!("if-match: {}\r\n", tag(&read)), &next);
            assert_matches!(written.status, 200 | 412, "{written:?}");
            left -= usize::from(written.status == 200);
        }
    };
    std::thread::scope(|scope| (0..CLIENTS).for_each(|_| drop(scope.spawn(add))));
    assert!(node.reads("n", &(CLIENTS * ADDED).to_string()));
    node.stop();
}

#[test]
fn a_value_has_a_ttl() {
    let folder = Folder::new();
    let node = single(&folder, "");
    let put = |ttl: &str| kv(&node, "PUT", &format!("k?ttl={ttl}"), "", "v");
    within("the cluster knows lifetimes", || put("1h").status == 200);
    let read = kv(&node, "GET", "k", "", "");
    let left = read.head.lines().find_map(|line| line.strip_prefix("ttl: ")?.strip_suffix("ms")?.parse::<u64>().ok());
    assert!(left.is_some_and(|left| (3_600_000 - PATIENCE.as_millis() as u64..=3_600_000).contains(&left)), "{read:?}");
    let demand = lives(300, || assert_eq!(put("300ms").status, 200));
    demand(node.reads("k", "v"));
    within("the key is gone", || node.has_nothing_at("k"));
    assert!(put("soon").body.contains("such as 30s"));
    node.stop();
}
