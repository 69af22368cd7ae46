//! The rows in which something happens to the node or its cluster.

use std::{io::Read, net::TcpStream, sync::Barrier, thread};

use base64::{Engine, prelude::BASE64_STANDARD};
use matrixkv_base::planted::CAN_PLANT_BUGS;
use matrixkv_client::api::watch::Event;
use matrixkv_etcd::{
    Status,
    proto::{Empty, LeaseId, LeaseResponse, StatusResponse, WatchCreateRequest, WatchRequest, WatchResponse},
};
use serde_json::json;

use super::{
    client::{COLUMNS, Client, Column, RESET, Reply, post, reply},
    each_column, probe, single, start, with_ports,
};
use crate::{
    etcd,
    keyspaces::{call, etcd_address},
    memory::{MB, peak},
    skipped::skipped,
    support::{Folder, Line, Node, Plan, asked, done, next_host, signal, within},
    users::add,
    watch_http::{Stream, bearer, metric, send},
};

/// A node with all ports, and another one without which it can serve nothing.
fn pair(folder: &Folder, change: impl FnOnce(Plan) -> Plan) -> (Node, Node) {
    let mut other = Plan::member(&folder.0, &next_host(), "", "").start();
    other.wait_until_ready();
    (start(change(with_ports(Plan::store(&folder.0, &next_host(), &[&other.plan.host]), ""))), other)
}

/// Probes fail first, and requests in flight are answered.
pub fn shutdown(folder: &Folder) {
    let with_delay = |plan: Plan| Plan { config: format!("shutdown-delay = \"2s\"\n{}", plan.config), ..plan };
    let (mut node, other) = pair(folder, with_delay);
    let host = &node.plan.host.clone();
    let (are_open, may_write) = (Barrier::new(COLUMNS.len() + 1), Barrier::new(COLUMNS.len() + 1));
    thread::scope(|scope| {
        scope.spawn(|| {
            are_open.wait();
            node.ask_to_stop();
            within("the shutdown has begun", || node.log().contains("stopping after shutdown-delay"));
            signal("-STOP", other.pid());
            may_write.wait();
            within("the ports close", || {
                COLUMNS.iter().all(|column| TcpStream::connect(column.address(host)).is_err())
            });
            signal("-CONT", other.pid());
        });
        each_column(|column| {
            let (mut client, mut prober) = (Client::open(column, host), Line::open(&column.address(host)));
            are_open.wait();
            may_write.wait();
            let (request, words) = match column {
                Column::Http => ("GET /ready HTTP/1.1\r\nhost: x\r\n\r\n", r#""code":"stopping""#),
                // Sentinel is the probe of Redis's clients, and etcd's probes use HTTP/1 also beside gRPC.
                Column::Redis => ("SENTINEL MASTER matrixkv\r\n", "s_down"),
                Column::Grpc => ("GET /readyz HTTP/1.1\r\nhost: x\r\n\r\n", "server stopped"),
                Column::Gateway => ("GET /health HTTP/1.1\r\nhost: x\r\n\r\n", r#""health":"false""#),
            };
            prober.send(request.as_bytes());
            let probed = if column == Column::Redis { prober.reply() } else { prober.answer().body };
            assert!(probed.contains(words), "{probed}");
            assert_ne!(client.put("k", "v"), Reply::Closed);
        });
    });
    node.ends_with(0);
}

/// No answer or reset makes a stock client repeat a write that may have happened.
pub fn exit_on_error(folder: &Folder) {
    if !CAN_PLANT_BUGS {
        return skipped("this build cannot plant bugs");
    }
    let (mut node, other) =
        pair(folder, |plan| Plan { launcher: vec!["env", "MATRIXKV_PLANT=panic-on-hangup"], ..plan });
    within("the writes wait for the other node", || {
        // Otherwise a write would first ask for a sign of life, and not be sent at all.
        COLUMNS.iter().all(|column| Client::open(*column, &node.plan.host).put("k", "v") == Reply::Done)
    });
    signal("-STOP", other.pid());
    let lines = COLUMNS.map(|column| {
        let mut line = Line::open(&column.address(&node.plan.host));
        line.send(&column.put("", &format!("{column:?}"), "w"));
        (column, line)
    });
    within("the writes are in flight", || metric(&node, "matrixkv_requests_in_flight") > 1);
    // One of the node's tasks panics on this signal.
    signal("-HUP", node.pid());
    let mut refused = Vec::new();
    for (column, mut line) in lines {
        if column == Column::Grpc {
            assert!(std::iter::from_fn(|| line.frame_of_call()).all(|(kind, _)| kind != RESET));
            continue;
        }
        match reply(column, &mut line) {
            Reply::Done => panic!("{column:?}: a write is done without a majority"),
            Reply::Refused(_) => refused.push(column),
            Reply::Closed | Reply::Unknown => {}
        }
    }
    within("the node exits", || node.exit_status() == Some(1));
    // A slow node may not have sent a write yet. Its refusal is right if the write never happens.
    signal("-CONT", other.pid());
    let node = start(node.plan.clone());
    for column in refused {
        let key = format!("{column:?}");
        let range = call(&etcd_address(&node), "kv/range", json!({ "key": BASE64_STANDARD.encode(&key) })).unwrap();
        assert!(node.has_nothing_at(&key) && range["kvs"].is_null(), "{column:?}: a refused write has happened");
    }
}

/// Readiness fails, and clients that ask for it are refused at once.
pub fn cut_off(folder: &Folder) {
    // A refusal that waited for this deadline would fail the test.
    let patient = |plan: Plan| Plan { config: plan.config + "[limits]\nrequest-deadline = \"1m\"\n", ..plan };
    let (node, other) = pair(folder, patient);
    let host = &node.plan.host;
    let mut keeper = etcd::Client::at(&etcd_address(&node), None);
    keeper.1.metadata.insert("hasleader", "true".parse().unwrap());
    let (_requests, mut renewals) =
        keeper.0.block_on(keeper.1.stream("Lease/LeaseKeepAlive", &LeaseId { id: 1 })).unwrap();
    keeper.0.block_on(renewals.next::<LeaseResponse>()).unwrap();
    other.kill();
    assert_eq!(keeper.0.block_on(renewals.next::<LeaseResponse>()), Err(Status::NO_LEADER));
    // A stream ends some seconds before the node counts as cut off. A write in between would wait for its deadline.
    within("the node counts as cut off", || TcpStream::connect(Column::Redis.address(host)).is_err());
    each_column(|column| match column {
        // A client of HTTP cannot ask to be refused. Its load balancer asks for it.
        Column::Http => {
            assert_eq!([probe(column, host, "/ready").status, probe(column, host, "/health").status], [503, 200])
        }
        // Clients of Sentinel look for another node only if their connection fails.
        Column::Redis => assert!(TcpStream::connect(column.address(host)).is_err()),
        Column::Grpc | Column::Gateway => {
            let mut client = Client::open(column, host);
            client.set_header(if column == Column::Grpc { "hasleader" } else { "grpc-metadata-hasleader" }, "true");
            assert!(client.put("k", "v").is_refusal_with("etcdserver: no leader"));
            assert!(client.get("k").is_refusal_with("etcdserver: no leader"));
            client.set_header("grpc-timeout", "100m");
            assert!(client.get("k").is_refusal_with("deadline exceeded"));
            assert_eq!(client.put("k", "v"), Reply::Unknown);
        }
    });
    let status: StatusResponse =
        etcd::Client::at(&etcd_address(&node), None).call("Maintenance/Status", &Empty {}).unwrap();
    assert_eq!((status.leader, status.errors), (0, vec!["etcdserver: no leader".to_owned()]));
    assert!(status.header.unwrap().revision > 0);
    let pages = ["/health", "/readyz", "/health?serializable=true", "/livez"];
    assert_eq!(pages.map(|path| probe(Column::Gateway, host, path).status), [503, 503, 200, 200]);
}

/// Writes get the protocol's error for that, and `status` and etcd's alarm say it. The probes of liveness keep their meaning.
pub fn full_disk(folder: &Folder) {
    let plan = start(single(folder, "")).stop();
    let mut node = Plan { config: plan.config + "disk-reserve = \"1000TB\"\n", ..plan }.start();
    node.wait_until_ready();
    let host = &node.plan.host;
    within("the status says it", || asked(&node, "/status")["problems"].to_string().contains(r#""code":"disk-full""#));
    each_column(|column| {
        let words = match column {
            Column::Http => r#""code":"disk-full""#,
            // Clients of released nodes know this word for a write that did not happen.
            Column::Redis => "-LOADING",
            Column::Grpc | Column::Gateway => "database space exceeded",
        };
        let refusal = Client::open(column, host).put("k", "v");
        assert!(refusal.is_refusal_with(words), "{refusal:?}");
    });
    within("an alarm is listed", || {
        call(&etcd_address(&node), "maintenance/alarm", json!({})).unwrap()["alarms"][0]["alarm"] == "NOSPACE"
    });
    assert!(probe(Column::Gateway, host, "/health").body.contains("ALARM NOSPACE"));
    let probes = [(Column::Http, "/health"), (Column::Http, "/ready"), (Column::Gateway, "/livez")];
    assert_eq!(probes.map(|(column, path)| probe(column, host, path).status), [200; 3]);
}

/// The resident memory stays within `memory-max`.
pub fn large_answers(folder: &Folder) {
    let node = start(single(folder, "memory-max = \"128MB\""));
    let host = &node.plan.host;
    // As JSON, bytes that are no text take four times their length.
    let long = Vec::from_iter(0..=u8::MAX).repeat(8 * MB / 256);
    assert_eq!(node.request("PUT", "/kv/long", &long).status, 200);
    assert_eq!(Client::open(Column::Grpc, host).put("long", &"v".repeat(MB)), Reply::Done);
    thread::scope(|scope| {
        for _ in 0..12 {
            scope.spawn(|| match Stream::open(&node, "key=long&list=true").event() {
                Event::Put { value, .. } => assert!(value == long, "the value has changed"),
                other => panic!("{other:?}"),
            });
        }
    });
    for column in COLUMNS {
        let mut stalled = [(); 12].map(|()| {
            let mut line = Line::open(&column.address(host));
            line.send(&column.get("", "long"));
            line
        });
        // Each gets the beginning of its value, or a refusal.
        for line in &mut stalled {
            let is_answered = if column == Column::Grpc {
                line.frame_of_call().is_some()
            } else {
                line.0.read(&mut [0]).unwrap() == 1
            };
            assert!(is_answered, "{column:?}");
        }
    }
    assert!(peak(&node) <= 128 * MB, "the peak is {} MB", peak(&node) / MB);
}

/// Its streams end, and its connections serve it no longer. They stay open for another login, as in each release.
pub fn removed_user(folder: &Folder) {
    let node = start(single(folder, ""));
    let (host, root) = (&node.plan.host, add(None, &node, &["root", "--role", "admin"]));
    done(&node, &["--token", &root, "etcd", "give", "root"]);
    let token = add(Some(&root), &node, &["app", "--write", ""]);
    let mut clients = COLUMNS.map(|column| Client::open(column, host));
    for client in &mut clients {
        client.sign_in("app", &token);
        assert_eq!(client.put("k", "v"), Reply::Done);
    }
    let login = Column::Grpc.authorization("app", &token);
    let mut http = send(&node, "GET /watch?key=k", &bearer(&token), "");
    let mut gateway = Line::open(&etcd_address(&node));
    let head = format!("authorization: {login}\r\nconnection: close\r\n");
    gateway.send(&post("watch", &head, &json!({ "create_request": { "key": "YQ==" } })));
    assert_eq!([http.head().status, gateway.head().status], [200; 2]);
    let mut grpc = etcd::Client::at(&etcd_address(&node), None);
    grpc.1.token = Some(login.parse().unwrap());
    let watch = WatchRequest { create_request: Some(WatchCreateRequest::default()), ..Default::default() };
    let (_watch, mut events) = grpc.0.block_on(grpc.1.stream("Watch/Watch", &watch)).unwrap();
    let (_renew, mut renewals) = grpc.0.block_on(grpc.1.stream("Lease/LeaseKeepAlive", &LeaseId { id: 1 })).unwrap();
    grpc.0.block_on(events.next::<WatchResponse>()).unwrap();
    grpc.0.block_on(renewals.next::<LeaseResponse>()).unwrap();

    done(&node, &["--token", &root, "user", "remove", "app"]);
    for mut client in clients {
        assert!(client.put("k", "w").is_refusal_with("token"));
    }
    assert!(http.rest().contains("forbidden") && gateway.rest().contains("invalid auth token"));
    assert_eq!(grpc.0.block_on(events.next::<WatchResponse>()), Err(Status::INVALID_TOKEN));
    assert_eq!(grpc.0.block_on(renewals.next::<LeaseResponse>()), Err(Status::INVALID_TOKEN));
    assert!(call(&etcd_address(&node), "kv/range", json!({ "key": "AA==" })).is_err());
}
