//! Every limit of the HTTP side: headers, times, connections, requests; and connections that end too early.

use std::time::{Duration, Instant};

use crate::support::{Folder, Line, Node, Plan, done, next_host, single, within};

#[test]
fn headers_are_bounded_in_number_size_and_time() {
    let folder = Folder::new();
    let node = single(&folder, "[limits]\nheaders-max = 8\nheader-bytes-max = \"8KB\"\nheader-timeout = \"300ms\"\n");
    let address = node.plan.address();
    let with = |headers: &str| {
        let mut line = Line::open(&address);
        line.send(format!("GET /health HTTP/1.1\r\nhost: x\r\n{headers}\r\n").as_bytes());
        line.answer().status
    };
    assert_eq!(with(&"a: b\r\n".repeat(7)), 200);
    assert_eq!(with(&"a: b\r\n".repeat(8)), 431);
    assert_eq!(with(&format!("a: {}\r\n", "b".repeat(4000))), 200);
    assert_eq!(with(&format!("a: {}\r\n", "b".repeat(20_000))), 431);

    let began = Instant::now();
    let mut silent = Line::open(&address);
    let mut half = Line::open(&address);
    half.send(b"GET /health HTTP/1.1\r\nhost");
    // Half the default: it is the configured time that ends them.
    for line in [&silent, &half] {
        line.0.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
    }
    assert!(silent.is_closed() && half.is_closed());
    assert!(began.elapsed().as_millis() >= 300, "they were given less time than configured");
    node.stop();
}

#[test]
fn half_a_body_changes_nothing_and_times_out() {
    const HEAD: &[u8] = b"POST /set HTTP/1.1\r\nhost: x\r\ncontent-length: 27\r\n\r\n{\"key\":\"k\",\"va";
    let folder = Folder::new();
    let node = single(&folder, "[limits]\nrequest-deadline = \"1s\"\nbody-bytes-max = 4096\n");
    let mut gone = Line::open(&node.plan.address());
    gone.send(HEAD);
    drop(gone);
    let mut stuck = Line::open(&node.plan.address());
    stuck.send(HEAD);
    let answer = stuck.answer();
    assert_eq!(answer.status, 408, "{answer:?}");
    assert!(answer.body.contains("limits.request-deadline"), "{answer:?}");
    assert!(node.has_nothing_at("k"));

    // A body of unknown length ends at the limit.
    let mut endless = Line::open(&node.plan.address());
    endless.send(b"POST /set HTTP/1.1\r\nhost: x\r\ntransfer-encoding: chunked\r\n\r\n2000\r\n");
    endless.send(&[b' '; 0x2000]);
    assert_eq!(endless.answer().status, 413);
    assert!(node.has_nothing_at("k"));
    node.stop();
}

#[test]
fn a_connection_is_kept_and_takes_requests_one_after_the_other() {
    let folder = Folder::new();
    let mut node = single(&folder, "[limits]\nheader-timeout = \"1h\"\n");
    let mut line = Line::open(&node.plan.address());
    let one = b"POST /set HTTP/1.1\r\nhost: x\r\ncontent-length: 23\r\n\r\n{\"key\":\"k\",\"value\":\"1\"}";
    let two = b"GET /get?key=k HTTP/1.1\r\nhost: x\r\n\r\n";
    line.send(&[&one[..], two].concat());
    assert_eq!(line.answer().status, 200);
    assert!(line.answer().body.contains("\"value\":\"1\""));
    line.send(two);
    assert_eq!(line.answer().status, 200);

    // An idle connection, which nothing else would close, does not keep a node from stopping in order.
    node.ask_to_stop();
    assert!(line.is_closed());
    node.ends_with(0);
}

#[test]
fn connections_over_the_limit_serve_only_probes() {
    four_fit("connections-max = 4");
}

#[test]
fn connections_of_one_client_over_its_limit_serve_only_probes() {
    four_fit("connections-per-client-max = 4");
}

fn four_fit(limit: &str) {
    let folder = Folder::new();
    let node = single(&folder, &format!("[limits]\n{limit}\n"));
    let address = node.plan.address();
    let mut lines: Vec<Line> = Vec::new();
    // Connections that made the node ready may still be closing.
    within("four connections are held", || {
        let mut line = Line::open(&address);
        if line.has_place() {
            lines.push(line);
        }
        lines.len() == 4
    });
    let refusal = node.set("k", "v");
    assert!(refusal.status == 503 && refusal.body.contains("limits.connections-max"), "{refusal:?}");
    demand_probes(&node);
    lines.pop();
    within("a place is free again", || Line::open(&address).has_place());
    node.stop();
}

fn demand_probes(node: &Node) {
    // A burst of connections may fill the spare places before the oldest have given way.
    within("a probe is served", || Line::open(&node.plan.address()).is_served());
    done(node, &["health", "--ready"]);
    assert_eq!(node.request("GET", "/metrics", b"").status, 200);
}

/// A node that may open few files, and more idle clients than that. Another node joins it all the same, over new
/// connections.
#[test]
fn clients_leave_file_descriptors_to_other_nodes() {
    needs_linux!();
    let folder = Folder::new();
    let plan = Plan::member(&folder.0, &next_host(), "", "[limits]\nheader-timeout = \"1h\"\n");
    let mut node = Plan { launcher: vec!["prlimit", "--nofile=256"], ..plan }.start();
    node.wait_until_ready();
    let address = node.plan.address();
    let flood: Vec<Line> = (0..300).map(|_| Line::open(&address)).collect();
    demand_probes(&node);
    assert!(!Line::open(&address).has_place(), "{}", node.log());

    let mut other = Plan::store(&folder.0, &next_host(), &[&node.plan.host]).start();
    other.wait_until_ready();
    within("a write through the other node", || other.writes("k", "v"));
    drop(flood);
    within("clients are served again", || Line::open(&address).has_place());
    other.stop();
    node.stop();
}

#[test]
fn requests_over_the_limit_are_refused() {
    let folder = Folder::new();
    // The only other node is gone, and with it the majority: a request to this node waits for its deadline.
    let other = single(&folder, "");
    let plan = Plan::store(&folder.0, &next_host(), &[&other.plan.host]);
    let limits = "\n[limits]\nrequests-in-flight-max = 1\nrequest-deadline = \"2s\"\n";
    let mut node = Plan { config: plan.config.clone() + limits, ..plan }.start();
    node.wait_until_ready();
    other.kill();
    let mut both = [(); 2].map(|()| Line::open(&node.plan.address()));
    both.iter_mut().for_each(|line| line.send(b"GET /get?key=k HTTP/1.1\r\nhost: x\r\n\r\n"));
    // Whichever came second is refused at once.
    let answers = both.map(|mut line| line.answer());
    assert!(answers.iter().all(|answer| answer.status == 503), "{answers:?}");
    for part in ["limits.requests-in-flight-max", "not done in time"] {
        assert!(answers.iter().any(|answer| answer.body.contains(part)), "{answers:?}");
    }
    node.stop();
}

#[test]
fn a_node_without_a_cluster_is_live_but_not_ready() {
    let folder = Folder::new();
    let node = Plan::store(&folder.0, &next_host(), &[&next_host()]).start();
    within("it listens", || std::net::TcpStream::connect(node.plan.address()).is_ok());
    assert_eq!(node.request("GET", "/health", b"").status, 200);
    assert_eq!(node.request("GET", "/ready", b"").status, 503);
    let answer = node.get("k");
    assert!(answer.status == 503 && answer.body.contains("cannot register with Prophet yet"), "{answer:?}");
    node.stop();
}

#[test]
fn requests_of_one_client_over_its_limit_are_refused() {
    let folder = Folder::new();
    let node = single(&folder, "[limits]\nrequests-per-client-max = 1\n");
    within("one of several requests at once is refused", || {
        let answers = std::thread::scope(|scope| {
            [(); 8].map(|()| scope.spawn(|| node.set("k", "v"))).map(|set| set.join().unwrap())
        });
        answers.iter().any(|answer| answer.status == 503 && answer.body.contains("limits.requests-per-client-max"))
    });
    assert!(node.writes("k", "v"), "refused requests count no longer");
}

#[test]
fn a_key_with_too_many_remembered_writes_refuses_one_more_for_now() {
    let folder = Folder::new();
    let node = single(&folder, "");
    let mut line = Line::open(&node.plan.address());
    // The longest key leaves no room for the names of buckets.
    let key = "k".repeat(4096);
    let mut delete = |id: usize| {
        line.send(format!("DELETE /kv/{key} HTTP/1.1\r\nhost: x\r\nidempotency-key: {id}\r\n\r\n").as_bytes());
        line.answer()
    };
    within("the node takes such writes", || delete(0).status == 200);
    assert!((1..256).all(|id| delete(id).status == 200));
    let refusal = delete(256);
    assert_eq!([refusal.status, delete(0).status], [503, 200]);
    let seconds = refusal.head.lines().find_map(|line| line.strip_prefix("retry-after: ")).unwrap();
    assert!(refusal.body.contains(&format!("another {seconds} s")) && seconds != "1", "{refusal:?}");
}
