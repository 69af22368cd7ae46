//! Protected mode, in a network namespace whose loopback device has public and private addresses. A connection to one
//! of them comes from that address.

use std::io::{BufRead, BufReader, Read};

use bytes::BytesMut;
use matrixkv::env::link::frame::{Frame, take_first};

use crate::{
    namespace::is_in_namespace,
    security::matrixkv,
    support::{Folder, Line, Plan, ctl, within},
};

const PUBLIC: [&str; 2] = ["203.0.113.7", "[2001:db8::7]"];
const PRIVATE: [&str; 7] = ["127.0.0.1", "10.1.2.3", "169.254.1.1", "[::1]", "[fd00::7]", "[fe80::7%1]", "172.31.0.1"];
const NETWORK: &str = "for address in 203.0.113.7 10.1.2.3 169.254.1.1 172.31.0.1; \
                       do ip address add $address dev lo || exit; done && for address in 2001:db8::7 fd00::7 fe80::7; \
                       do ip address add $address/128 dev lo nodad || exit; done";

/// Every port is bound for both versions of IP, so callers of IPv4 come with mapped addresses.
const OPEN_PORTS: &str = r#"
addr-raft = "[::]:7001"
addr-advertise-raft = "10.1.2.3:7001"
addr-client = "[::]:7002"
addr-advertise-client = "10.1.2.3:7002"
redis.addr = "[::]:6379"
[prophet]
name = "guarded"
prophet-node = true
founding-wait = "200ms"
rpc-addr = "[::]:7003"
rpc-advertise-addr = "10.1.2.3:7003"
[prophet.embed-etcd]
client-urls = "http://[::]:2379"
advertise-client-urls = "http://10.1.2.3:2379"
peer-urls = "http://[::]:7004"
advertise-peer-urls = "http://10.1.2.3:7004"
"#;

const REASON: &str = "protected mode: it takes connections from loopback and private addresses only";

#[test]
#[ignore = "long: run by `.ci/run`"]
fn every_port_refuses_public_addresses_with_the_reason() {
    if !is_in_namespace(NETWORK) {
        return;
    }
    let folder = Folder::new();
    let mut plan = Plan::member(&folder.0, "[::]", "", "");
    plan.config = format!("dir-data = {:?}\ncapacity = \"1GB\"\n{OPEN_PORTS}", plan.data());
    let mut node = plan.start();
    node.wait_until_ready();
    node.wait_for_log(REASON);
    PUBLIC.into_iter().for_each(assert_refused);
    PRIVATE.into_iter().for_each(assert_served);
    assert!(node.has_nothing_at("stranger"));
    node.wait_for_log("203.0.113.7 is neither");

    let refused = matrixkv(&["ctl", "--node", "203.0.113.7:8080", "status"]);
    assert!(!refused.status.success() && String::from_utf8_lossy(&refused.stderr).contains(REASON), "{refused:?}");

    // Other nodes need the port 8080 of their own addresses.
    let node = Plan { host: "10.1.2.3".into(), ..node.kill() }.start();
    Plan::store(&folder.0, "127.0.0.3", &["203.0.113.7"]).start().wait_for_log(REASON);

    // This one has loopback ports only, and names the other node alone.
    let mut store = Plan::store(&folder.0, "127.0.0.2", &["10.1.2.3"]).start();
    store.wait_until_ready();
    within("the status has the notice", || ctl(&store, &["status"]).1.contains("protected mode on guarded:"));
    drop((store, node));

    plan.config += "[security]\ninsecure = true\n";
    let mut node = plan.start();
    node.wait_until_ready();
    PUBLIC.into_iter().for_each(assert_served);
    assert!(!node.log().contains("protected mode"), "{}", node.log());
}

fn assert_refused(host: &str) {
    for port in [8080, 2379] {
        let mut line = Line::open(&format!("{host}:{port}"));
        let body = format!("{{\"key\":\"stranger\",\"value\":\"{}\"}}", "v".repeat(200_000));
        line.send(format!("POST /set HTTP/1.1\r\nhost: x\r\ncontent-length: {}\r\n\r\n{body}", body.len()).as_bytes());
        let answer = line.answer();
        assert!(answer.status == 403 && answer.body.contains(REASON), "{host}:{port}: {answer:?}");
        assert!(line.is_closed());
    }
    let reply = redis(host, "SET stranger v");
    assert!(reply.starts_with("-DENIED ") && reply.contains(REASON), "{host}: {reply}");
    for port in 7001..=7004 {
        let reason = peer_refusal(host, port);
        assert!(reason.contains(REASON), "{host}:{port}: {reason}");
    }
}

fn assert_served(host: &str) {
    assert!(Line::open(&format!("{host}:8080")).is_served(), "{host}");
    let mut line = Line::open(&format!("{host}:2379"));
    line.send(b"GET /members HTTP/1.1\r\nhost: x\r\n\r\n");
    assert_eq!(line.answer().status, 200, "{host}");
    assert_eq!(redis(host, "PING"), "+PONG\r\n", "{host}");
    for port in 7001..=7004 {
        assert_eq!(peer_refusal(host, port), "the sender is not a MatrixKV peer", "{host}:{port}");
    }
}

/// The first line of the reply.
fn redis(host: &str, command: &str) -> String {
    let mut line = Line::open(&format!("{host}:6379"));
    line.send(format!("{command}\r\n").as_bytes());
    let mut reply = String::new();
    BufReader::new(line.0).read_line(&mut reply).unwrap();
    reply
}

/// The reason with which a port between nodes refuses bytes that are no hello.
fn peer_refusal(host: &str, port: u16) -> String {
    let mut line = Line::open(&format!("{host}:{port}"));
    line.send(b"this is no hello");
    let mut bytes = Vec::new();
    line.0.read_to_end(&mut bytes).unwrap();
    match take_first(&mut BytesMut::from(&bytes[..])) {
        Ok(Some(Frame::Refusal(reason))) => reason,
        other => panic!("{host}:{port}: {other:?}"),
    }
}
