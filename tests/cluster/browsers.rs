//! Requests with the headers that a browser sends for a foreign page.

use std::io::{BufRead, BufReader};

use crate::support::{Answer, Folder, Line, Node, Plan, done, next_host};

const SET: &str = r#"{"key":"k","value":"v"}"#;

/// A node with etcd's port and the port for monitoring.
fn node(folder: &Folder) -> Node {
    let host = next_host();
    let more = format!(
        "etcd.addr = \"{host}:2479\"\nmonitor.addr = \"{host}:9464\"\nsecurity.host-names = [\"KV.example.com\"]"
    );
    let mut node = Plan::member(&folder.0, &host, "", &more).start();
    node.wait_until_ready();
    assert!(node.writes("salary", "private"));
    node
}

fn send(node: &Node, port: u16, request_line: &str, headers: &[&str], body: &str) -> Answer {
    let mut line = Line::open(&node.plan.address_at(port));
    let headers = headers.join("\r\n");
    line.send(
        format!("{request_line} HTTP/1.1\r\n{headers}\r\ncontent-length: {}\r\n\r\n{body}", body.len()).as_bytes(),
    );
    line.answer()
}

#[test]
fn rebound_name_is_refused_on_every_port_with_data() {
    let folder = Folder::new();
    let node = node(&folder);
    let rebound = ["host: page.example:8080", "user-agent: browser"];
    for (port, request, body) in [
        (8080, "GET /kv/salary", ""),
        (8080, "GET /scan", ""),
        (8080, "GET /status", ""),
        (8080, "GET /metrics", ""),
        (8080, "GET /ui/", ""),
        (8080, "POST /set", SET),
        (8080, "POST /delete-range", r#"{"all":true}"#),
        (2479, "POST /v3/kv/range", r#"{"key":"aw=="}"#),
        (2379, "GET /members", ""),
    ] {
        let answer = send(&node, port, request, &rebound, body);
        let names_remedy = answer.body.contains("page.example") && answer.body.contains("security.host-names");
        assert!(answer.status == 403 && names_remedy, "{request}: {answer:?}");
    }
    assert_eq!(send(&node, 8080, "GET /kv/salary", &[rebound[0], "authorization: Bearer any"], "").status, 403);
    assert!(node.reads("salary", "private") && node.has_nothing_at("k"));
    for (port, request) in [(8080, "GET /health"), (8080, "GET /ready"), (2479, "GET /health"), (9464, "GET /metrics")]
    {
        assert_eq!(send(&node, port, request, &rebound, "").status, 200, "{request}");
    }
    let mut joining_node = Line::open(&node.plan.address_at(2379));
    joining_node.send(b"GET /members HTTP/1.1\r\nhost: prophet.example.com\r\n\r\n");
    assert_eq!(joining_node.answer().status, 200);

    let status = |host: &str| send(&node, 8080, "GET /kv/salary", &[&format!("host: {host}")], "").status;
    let safe = "localhost LOCALHOST.:1 node0:8080 10.1.2.3 [::1]:8080 [::ffff:1.2.3.4] a.localhost host.docker.internal \
                kv.prod.svc kv.prod.svc.cluster.local. kv.example.com:443 Kv.Example.Com.";
    for host in safe.split(' ') {
        assert_eq!(status(host), 200, "{host}");
    }
    let foreign = "page.example. kv.prod localhost.page.example 127.0.0.1.page.example a.kv.example.com page.notinternal \
                   printer.local 1.2.3.4.5";
    for host in foreign.split(' ') {
        assert_eq!(status(host), 403, "{host}");
    }

    // With users the page has no token, and the console must be able to ask for one.
    done(&node, &["user", "add", "root", "--role", "admin"]);
    assert_eq!(status("page.example"), 401);
}

#[test]
fn request_line_does_not_run_as_a_redis_command() {
    let folder = Folder::new();
    let host = next_host();
    let mut node = Plan::member(&folder.0, &host, "", &format!("redis.addr = \"{host}:6379\"")).start();
    node.wait_until_ready();
    assert!(node.writes("/registry/a", "v"));
    for method in ["DEL", "SET", "APPEND", "RENAME", "GET"] {
        let mut line = Line::open(&node.plan.address_at(6379));
        line.send(format!("{method} /registry/a HTTP/1.1\r\nHost: page.example:6379\r\n\r\n").as_bytes());
        let mut reply = String::new();
        BufReader::new(line.0).read_line(&mut reply).unwrap();
        assert!(reply.starts_with("-ERR") && reply.contains("this is HTTP"), "{method}: {reply}");
    }
    assert!(node.reads("/registry/a", "v"));
}

#[test]
fn other_sites_can_neither_read_nor_embed() {
    let folder = Folder::new();
    let node = node(&folder);
    let status = |request: &str, site: &str, destination: &str| {
        let (site, destination) = (format!("sec-fetch-site: {site}"), format!("sec-fetch-dest: {destination}"));
        send(&node, 8080, request, &["host: localhost", &site, &destination], "").status
    };
    for site in ["cross-site", "same-site"] {
        for request in ["GET /kv/salary", "GET /get?key=salary", "GET /scan", "GET /watch?key=salary", "GET /ui/events"]
        {
            assert_eq!([status(request, site, "script"), status(request, site, "document")], [403, 403], "{request}");
        }
        assert_eq!([status("GET /ui/", site, "document"), status("GET /ui/", site, "iframe")], [200, 403]);
    }
    assert_eq!(
        [status("GET /kv/salary", "same-origin", "empty"), status("GET /kv/salary", "none", "document")],
        [200, 200]
    );
    let form = ["host: localhost", "origin: http://page.example"];
    for (port, request) in [(8080, "POST /set"), (2479, "POST /v3/kv/put")] {
        assert_eq!(send(&node, port, request, &form, SET).status, 403, "{request}");
    }

    // Over plain HTTP to another machine, a browser marks no request. These headers make it drop the response.
    for (port, path) in [
        (8080, "/kv/salary"),
        (8080, "/kv/none"),
        (8080, "/watch?key=k"),
        (2379, "/members"),
        (2479, "/version"),
        (9464, "/metrics"),
    ] {
        let head = send(&node, port, &format!("GET {path}"), &["host: localhost"], "").head;
        assert!(head.contains("x-content-type-options: nosniff\r\n"), "{path}: {head}");
        assert!(head.contains("cross-origin-resource-policy: same-origin\r\n"), "{path}: {head}");
    }
}
