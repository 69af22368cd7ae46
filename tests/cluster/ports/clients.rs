//! The rows in which a client does something unusual.

use std::{
    assert_matches, fs,
    io::{Read, Write},
    net::{TcpListener, TcpStream},
    sync::mpsc,
    thread,
    time::{Duration, Instant},
};

use matrixkv_etcd::{
    WRITE_REQUEST_BYTES_MAX,
    proto::{LeaseId, RangeRequest, WatchRequest},
};
use serde_json::json;

use super::{
    client::{COLUMNS, Client, Column, DATA, END_STREAM, HEADERS, Reply, grpc_call, post, preface, reply},
    each_column, probe, single, start,
};
use crate::{
    memory::MB,
    support::{Folder, Line, Plan, next_host, within},
    users::add,
};

/// The node runs, and answers probes.
pub fn few_descriptors(folder: &Folder) {
    const DESCRIPTORS: usize = 320;
    let node = start(Plan { launcher: vec!["prlimit", "--nofile=320"], ..single(folder, "header-timeout = \"1h\"") });
    let host = &node.plan.host;
    let mut early = COLUMNS.map(|column| Client::open(column, host));
    early.iter_mut().for_each(|client| assert_eq!(client.put("k", "v"), Reply::Done));
    // Prophet's client URL is a port too.
    let addresses = COLUMNS.map(|column| column.address(host)).into_iter().chain([format!("{host}:2379")]);
    let idle = Vec::from_iter(addresses.flat_map(|address| (0..100).map(move |_| Line::open(&address))));
    for column in [Column::Http, Column::Gateway] {
        // A port takes its connections in order, so the idle ones have their places by then.
        within("a probe is answered", || probe(column, host, "/health").status == 200);
        within("a request is refused", || {
            Client::open(column, host).put("k", "v").is_refusal_with("too many connections")
        });
    }
    assert!(Line::open(&Column::Redis.address(host)).is_closed());
    let open = fs::read_dir(format!("/proc/{}/fd", node.pid())).unwrap().count();
    assert!(open + 30 < DESCRIPTORS, "{open} descriptors are open");
    early.iter_mut().for_each(|client| assert_eq!(client.put("k", "w"), Reply::Done));
    drop(idle);
    each_column(|column| within("new clients are served", || Client::open(column, host).put("k", "x") == Reply::Done));
}

/// The connection is closed in time, and an idle one of a pool is not.
pub fn stalled_requests(folder: &Folder) {
    let node = start(single(folder, "header-timeout = \"2s\"\nrequest-deadline = \"3s\""));
    let host = &node.plan.host;
    each_column(|column| {
        let mut pooled = Client::open(column, host);
        assert_eq!(pooled.put("k", "v"), Reply::Done);
        let request = column.put("", "k", "a value");
        let stalled = [2, 9, request.len() / 2, request.len() - 1].map(|length| {
            let mut line = Line::open(&column.address(host));
            line.send(&request[..length]);
            line
        });
        let mut dripping = Line::open(&column.address(host));
        let long = column.put(&format!("pad: {}\r\n", "x".repeat(500)), &"k".repeat(500), "v");
        let (begun, rest) = long.split_at(if column == Column::Grpc { long.len() - 500 } else { 9 });
        dripping.send(begun);
        let sent = rest.iter().take_while(|byte| {
            thread::sleep(Duration::from_millis(100));
            dripping.0.write_all(&[**byte]).is_ok()
        });
        assert!(sent.count() < 400, "a byte now and then keeps the connection");
        stalled.into_iter().for_each(|mut line| drop(line.rest()));
        // Pools of HTTP read the timeout from the header `Keep-Alive`, and drop their connections before it.
        assert_eq!(pooled.put("k", "w"), if column == Column::Http { Reply::Closed } else { Reply::Done });
    });

    // In gRPC a call can stall between whole frames too. It ends, and its connection stays for the other calls.
    let mut line = Line::open(&Column::Grpc.address(host));
    let [head, _] = grpc_call(1, "KV/Range", &RangeRequest::default());
    line.send(&[preface(), head].concat());
    assert_matches!(line.frame_of_call(), Some((HEADERS, flags)) if flags & END_STREAM != 0);
    let mut line = Line::open(&Column::Gateway.address(host));
    let watch = post("watch", "", &json!({ "create_request": { "key": "YQ==" } }));
    line.send(&watch[..watch.len() - 1]);
    assert!(line.rest().contains("did not arrive in time"));
}

/// The client reads the refusal, and its connection works or says that it closes.
pub fn early_refusal(folder: &Folder) {
    let node = start(single(folder, "failed-logins-per-client-max = 1000"));
    let (host, token) = (&node.plan.host, add(None, &node, &["root", "--role", "admin"]));
    each_column(|column| {
        for bytes in [10, 100_000, MB] {
            let mut client = Client::open(column, host);
            client.sign_in("root", "outdated");
            let refusal = client.put("k", &"v".repeat(bytes));
            assert!(refusal.is_refusal_with("token"), "{bytes}: {refusal:?}");
            if !refusal.is_refusal_with("connection: close") {
                client.sign_in("root", &token);
                // The keys from the time without users have no owner, but that too is an answer.
                assert_ne!(client.put("k", "v"), Reply::Closed, "{bytes}");
            }
        }
    });
}

/// It gets its answers, and then takes no place.
pub fn half_closed(folder: &Folder) {
    let node = start(single(folder, "request-deadline = \"3s\""));
    let host = &node.plan.host;
    each_column(|column| {
        let mut line = Line::open(&column.address(host));
        if column != Column::Grpc {
            line.send(&column.put("", "k", "v"));
            line.close_own_side();
            assert_eq!(reply(column, &mut line), Reply::Done);
            return assert_eq!(line.rest(), "");
        }
        // A client of gRPC closes its side of a stream, and never that of its connection.
        line.send(&[preface(), grpc_call(1, "Lease/LeaseKeepAlive", &LeaseId { id: 1 }).concat()].concat());
        let mut kinds = || [(); 3].map(|()| line.frame_of_call().unwrap().0);
        assert_eq!(kinds(), [HEADERS, DATA, HEADERS]);
        let progress = WatchRequest { progress_request: Some(Default::default()), ..Default::default() };
        line.send(&grpc_call(3, "Watch/Watch", &progress).concat());
        while line.frame_of_call().unwrap().1 & END_STREAM == 0 {}
    });
    let watches = [
        (Column::Http, b"GET /watch?key=a HTTP/1.1\r\nhost: x\r\n\r\n".to_vec(), "event: position"),
        (Column::Gateway, post("watch", "", &json!({ "create_request": { "key": "YQ==" } })), r#""created":true"#),
    ];
    for (column, request, first_answer) in watches {
        let mut line = Line::open(&column.address(host));
        line.send(&request);
        line.close_own_side();
        assert!(line.rest().contains(first_answer), "{column:?}");
    }
    // The body of a stream may end after its answer has begun, and further bytes may follow it.
    let create = r#"{"create_request":{"key":"YQ=="}}"#;
    let head = "POST /v3/watch HTTP/1.1\r\nhost: x\r\ntransfer-encoding: chunked\r\n\r\n";
    let lines = ["0\r\n\r\n", "0\r\n\r\n\r\n"].map(|end| {
        let mut line = Line::open(&Column::Gateway.address(host));
        line.send(format!("{head}{:x}\r\n{create}\r\n", create.len()).as_bytes());
        assert_eq!(line.head().status, 200);
        line.0.read_exact(&mut [0]).unwrap();
        line.send(end.as_bytes());
        line.close_own_side();
        line
    });
    lines.into_iter().for_each(|mut line| drop(line.rest()));
}

/// The longest legal value arrives.
pub fn distant_client(folder: &Folder) {
    let (node, relay) = (start(single(folder, "")), next_host());
    for port in [Column::Http, Column::Redis, Column::Grpc].map(Column::port) {
        let (listener, target) = (TcpListener::bind((&*relay, port)).unwrap(), format!("{}:{port}", node.plan.host));
        thread::spawn(move || {
            for near in listener.incoming().take(2).map(Result::unwrap) {
                let far = TcpStream::connect(&target).unwrap();
                delay(near.try_clone().unwrap(), far.try_clone().unwrap());
                delay(far, near);
            }
        });
    }
    each_column(|column| {
        let longest =
            if matches!(column, Column::Http | Column::Redis) { 8 * MB } else { WRITE_REQUEST_BYTES_MAX - 100 };
        assert_eq!(Client::open(column, &relay).put("k", &"v".repeat(longest)), Reply::Done);
    });
}

/// Passes bytes on after half of a round trip.
fn delay(mut from: TcpStream, mut to: TcpStream) {
    let (sender, receiver) = mpsc::channel();
    thread::spawn(move || {
        let mut bytes = vec![0; 64 << 10];
        while let Ok(count @ 1..) = from.read(&mut bytes) {
            let _ = sender.send((Instant::now() + Duration::from_millis(150), bytes[..count].to_vec()));
        }
    });
    thread::spawn(move || {
        for (due, bytes) in receiver {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            let _ = to.write_all(&bytes);
        }
    });
}
