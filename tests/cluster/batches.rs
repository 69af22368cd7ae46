//! `POST /batch`, and the Rust client that gathers calls for it.

use std::{
    io::{BufRead, BufReader, Read, Write},
    net::{TcpListener, TcpStream},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use futures_util::future::join_all;
use matrixkv::client::{Client, When};
use serde_json::{Value, json};

use crate::{
    members::three,
    support::{Folder, Line, Node, asked, done, next_host, single, within},
    users,
};

/// Sends these parts with HTTP/1.0, whose answer has no chunks.
fn send(node: &Node, headers: &str, parts: &[Value]) -> impl Iterator<Item = Value> + use<> {
    let body: String = parts.iter().map(|part| format!("{part}\r\n")).collect();
    let mut line = Line::open(&node.plan.address());
    line.send(format!("POST /batch HTTP/1.0\r\n{headers}content-length: {}\r\n\r\n{body}", body.len()).as_bytes());
    assert_eq!(line.head().status, 200);
    BufReader::new(line.0).lines().map(|line| serde_json::from_str(&line.unwrap()).unwrap())
}

/// The answers in the order of their parts.
pub fn batch(node: &Node, headers: &str, parts: &[Value]) -> Vec<Value> {
    let mut lines: Vec<_> = send(node, headers, parts).collect();
    lines.sort_by_key(|line| line["part"].as_u64());
    assert!(lines.iter().map(|line| &line["part"]).eq(&Vec::from_iter(0..parts.len())), "{lines:?}");
    lines
}

fn statuses(lines: &[Value]) -> Vec<u64> {
    lines.iter().map(|line| line["status"].as_u64().unwrap()).collect()
}

#[test]
fn each_part_has_its_own_condition_limits_and_outcome() {
    let folder = Folder::new();
    let node = single(&folder, "[limits]\nvalue-bytes-max = 100");
    assert!(node.writes("old", "1") && node.writes("gone", "1"));
    let parts = [
        (json!({"op":"set","key":"new","value":"é\n","ttl":"1h","if-none-match":"*"}), 200),
        (json!({"op":"set","key":"old","value":"2","if-none-match":"*"}), 412),
        (json!({"op":"delete","key":"gone","if-match":"*"}), 200),
        (json!({"op":"set","key-base64":"/w==","value-base64":"/gA="}), 200),
        (json!({"op":"get","key":"missing"}), 404),
        (json!({"op":"set","key":"long","value":"v".repeat(101)}), 413),
        (json!({"op":"get","key":""}), 400),
        (json!({"op":"get","key":"old","if-match":"*"}), 400),
        (json!({"op":"delete","key":"old","ttl":"1s"}), 400),
        (json!({"op":"set","key":"old"}), 400),
        (json!({"op":"set","key":"old","value":"3","if-match":"latest"}), 400),
    ];
    let (parts, expected): (Vec<_>, Vec<u64>) = parts.into_iter().unzip();
    let written = batch(&node, "", &parts);
    assert_eq!(statuses(&written), expected, "{written:?}");
    let reads = [json!({"op":"get","key":"new"}), json!({"op":"get","key-base64":"/w=="})];
    let [new, binary] = &batch(&node, "", &reads)[..] else { unreachable!() };
    assert_eq!((&new["value"], &new["version"]), (&json!("é\n"), &written[0]["version"]));
    assert!(new["ttl"].is_string() && binary["value-base64"] == "/gA=", "{new} {binary}");
    assert!(node.reads("old", "1") && node.has_nothing_at("gone"));
    let swap = [json!({"op":"set","key":"old","value":"4","if-match":written[1]["version"]})];
    assert_eq!([(); 2].map(|()| statuses(&batch(&node, "", &swap))), [[200], [412]]);
}

#[test]
fn a_line_that_is_no_part_refuses_the_whole_batch() {
    let folder = Folder::new();
    let node = single(&folder, "");
    let first = r#"{"op":"set","key":"a","value":"1"}"#;
    for (rest, status, cause) in [
        (r#"{"op":"set","key":"b","vaule":"1"}"#.to_owned(), 400, "line 2: unknown field `vaule`"),
        (r#"{"op":"add","key":"b"}"#.into(), 400, "line 2: unknown variant `add`"),
        (r#"{"op":"delete","key":"b","if-match":null}"#.into(), 400, "line 2: if-match: invalid type: null"),
        (format!("\n[{first}]"), 400, "line 3: each line"),
        (r#"{"op":"get","#.into(), 400, "line 2: EOF"),
        (format!("{first}\n").repeat(1000), 413, "more than 1000 parts"),
    ] {
        let answer = node.request("POST", "/batch", format!("{first}\n{rest}").as_bytes());
        assert!(answer.status == status && answer.body.contains(cause), "{answer:?}");
    }
    assert_eq!(node.request("POST", "/batch", b"\n").status, 400);
    assert!(node.has_nothing_at("a"));
}

#[test]
fn a_retry_changes_nothing_in_a_batch_or_alone() {
    let folder = Folder::new();
    let node = single(&folder, "");
    for (name, id) in [("client-session", "s 4000000000000000"), ("idempotency-key", "k")] {
        let part = [json!({"op":"set","key":name,"value":"first","if-none-match":"*",name:id})];
        let first = batch(&node, "", &part);
        assert!(statuses(&first) == [200] && node.writes(name, "later"));
        assert_eq!(batch(&node, "", &part), first);
        let mut line = Line::open(&node.plan.address());
        let head = format!("PUT /kv/{name} HTTP/1.1\r\nhost: x\r\n{name}: {id}\r\nif-none-match: *\r\n");
        line.send(format!("{head}content-length: 5\r\n\r\nfirst").as_bytes());
        assert!(line.answer().status == 200 && node.reads(name, "later"));
    }
    let changed = batch(&node, "", &[json!({"op":"delete","key":"idempotency-key","idempotency-key":"k"})]);
    assert!(statuses(&changed) == [422] && node.reads("idempotency-key", "later"));
    let stale = batch(&node, "", &[json!({"op":"delete","key":"a","client-session":"s 1"})]);
    assert_eq!((&stale[0]["status"], &stale[0]["next-number"]), (&json!(409), &json!(4_000_000_000_000_001_u64)));
}

#[test]
fn rights_hold_for_each_part() {
    let folder = Folder::new();
    let node = single(&folder, "");
    let admin = users::add(None, &node, &["root", "--role", "admin"]);
    let alice = users::add(Some(&admin), &node, &["alice", "--read", "app/", "--write", "app/own/"]);
    let parts = [
        json!({"op":"set","key":"app/own/a","value":"1"}),
        json!({"op":"set","key":"app/a","value":"1"}),
        json!({"op":"get","key":"app/a"}),
        json!({"op":"get","key":"other"}),
    ];
    assert_eq!(statuses(&batch(&node, &format!("authorization: Bearer {alice}\r\n"), &parts)), [200, 403, 404, 403]);
    assert_eq!(node.request("POST", "/batch", parts[2].to_string().as_bytes()).status, 401);
}

#[test]
fn values_that_a_client_does_not_read_stay_within_the_memory_for_answers() {
    let folder = Folder::new();
    let node = single(&folder, "[limits]\nmemory-max = \"256MB\"");
    assert!(node.writes("long", &"v".repeat(1 << 20)));
    let mut parts = vec![json!({"op":"get","key":"long"}); 400];
    parts.push(json!({"op":"set","key":"last","value":"1"}));
    let lines = send(&node, "", &parts);
    let has_counted_all = || {
        let metrics = node.request("GET", "/metrics", b"").body;
        let is_count =
            |line: &&str| line.starts_with("matrixkv_request_duration_seconds_count") && line.contains("get");
        metrics
            .lines()
            .filter(is_count)
            .map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap())
            .sum::<u64>()
            >= 400
    };
    within("all parts end while their client reads nothing", has_counted_all);
    let found: Vec<_> = lines.map(|line| (line["part"] == 400, line["status"].as_u64().unwrap())).collect();
    let count = |line| found.iter().filter(|found| **found == line).count();
    assert_eq!((count((true, 200)), count((false, 200)) + count((false, 503))), (1, 400));
    assert!((1..128).contains(&count((false, 200))), "{} MB have waited", count((false, 200)));
}

#[test]
fn a_dead_shard_delays_no_other_part() {
    let folder = Folder::new();
    let mut nodes = three(&folder);
    done(&nodes[0], &["split", "m"]);
    done(&nodes[0], &["config", "set", "max-replicas", "1"]);
    let mut stores = Vec::new();
    within("each shard has a store of its own", || {
        let shards = asked(&nodes[0], "/shards")["shards"].as_array().cloned().unwrap_or_default();
        let replicas = shards.iter().flat_map(|shard| shard["replicas"].as_array().unwrap());
        stores = replicas.map(|replica| replica["store-id"].clone()).collect();
        stores.len() == 2 && stores[0] != stores[1] && asked(&nodes[0], "/operators")["running"] == json!([])
    });
    let of_store = |nodes: &[Node], id| nodes.iter().position(|node| asked(node, "/shards")["store-id"] == id).unwrap();
    nodes.remove(of_store(&nodes, stores[0].clone())).kill();
    let node = &nodes[of_store(&nodes, stores[1].clone())];
    let mut lines = send(node, "", &[json!({"op":"get","key":"a"}), json!({"op":"set","key":"z","value":"1"})]);
    assert_eq!(lines.next().map(|line| (line["part"].clone(), line["status"].clone())), Some((json!(1), json!(200))));
    let metrics = node.request("GET", "/metrics", b"").body;
    assert!(metrics.lines().any(|line| line == "matrixkv_requests_in_flight 1"), "the other part still waits");
    assert_eq!(statuses(&lines.collect::<Vec<_>>()), [503]);
}

/// A proxy that notes the first line of each request. It answers batches as a release without them does, if so told.
struct Proxy {
    address: String,
    requests: Arc<Mutex<Vec<String>>>,
    is_old: Arc<AtomicBool>,
}

impl Proxy {
    fn new(node: &Node) -> Proxy {
        let listener = TcpListener::bind((next_host(), 0)).unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let proxy = Proxy { address, requests: Arc::default(), is_old: Arc::default() };
        let (target, requests, is_old) = (node.plan.address(), proxy.requests.clone(), proxy.is_old.clone());
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let (server, requests, is_old) =
                    (TcpStream::connect(&target).unwrap(), requests.clone(), is_old.clone());
                let (mut answers, mut back) = (server.try_clone().unwrap(), client.try_clone().unwrap());
                std::thread::spawn(move || std::io::copy(&mut answers, &mut back));
                std::thread::spawn(move || Proxy::forward(client, server, &requests, &is_old));
            }
        });
        proxy
    }

    fn forward(client: TcpStream, mut server: TcpStream, requests: &Mutex<Vec<String>>, is_old: &AtomicBool) {
        let mut client = BufReader::new(client);
        loop {
            let mut head = String::new();
            while !head.ends_with("\r\n\r\n") {
                if client.read_line(&mut head).unwrap_or(0) == 0 {
                    return;
                }
            }
            let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
            let mut body = vec![0; length.unwrap_or(0)];
            client.read_exact(&mut body).unwrap();
            requests.lock().unwrap().push(head.lines().next().unwrap().to_owned());
            let head = if is_old.load(Relaxed) { head.replace("/batch", "/unknown") } else { head };
            server.write_all(&[head.as_bytes(), &body].concat()).unwrap();
        }
    }

    /// The batches and the single requests for keys since the last call.
    fn counts(&self) -> [usize; 2] {
        let requests = std::mem::take(&mut *self.requests.lock().unwrap());
        [" /batch", " /kv/"].map(|path| requests.iter().filter(|line| line.contains(path)).count())
    }
}

#[test]
fn the_rust_client_gathers_concurrent_calls_and_falls_back_without_the_route() {
    needs_linux!();
    const CALLS: usize = 40;
    let folder = Folder::new();
    let node = single(&folder, "");
    let proxy = Proxy::new(&node);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let _inside = runtime.enter();
    let client = Client::new([&proxy.address]).with_retries(Duration::from_secs(30));
    let call_at_once = |client: &Client, round: u8| {
        let key = |number: usize| [round, number as u8, 0xff];
        let sets = (0..CALLS).map(|number| client.set_if(key(number), key(number), When::Absent));
        assert_eq!(runtime.block_on(join_all(sets)), vec![Ok(true); CALLS]);
        let found = runtime.block_on(join_all((0..CALLS).map(|number| client.get(key(number)))));
        assert!(found.into_iter().map(|found| found.unwrap().unwrap().value.to_vec()).eq((0..CALLS).map(key)));
        proxy.counts()
    };
    runtime.block_on(client.set("alone", "1")).unwrap();
    assert_eq!(proxy.counts(), [0, 1]);
    assert_eq!(call_at_once(&client, 1), [2, 2], "the first call of each kind has no company yet");
    assert_eq!(call_at_once(&client.clone().without_batches(), 2), [0, 2 * CALLS]);
    proxy.is_old.store(true, Relaxed);
    assert_eq!(call_at_once(&client, 3), [1, 2 * CALLS]);

    proxy.is_old.store(false, Relaxed);
    let output = std::process::Command::new(env!("CARGO_BIN_EXE_matrixkv"))
        .args(["ctl", "--node", &proxy.address, "bench", "--clients", "32", "--seconds", "1"])
        .output()
        .unwrap();
    assert!(output.status.success() && proxy.counts()[0] > 0, "{output:?}");
}

#[test]
fn the_json_of_a_bench_has_numbers_beside_its_message() {
    let folder = Folder::new();
    let node = single(&folder, "");
    let arguments = ["-o", "json", "bench", "--clients", "2", "--keys", "10", "--seconds", "1"];
    let printed = done(&node, &arguments);
    let lines = Vec::from_iter(printed.lines().map(|line| line.parse::<Value>().unwrap()));
    let [summary, writes, near_splits, _] = &lines[..] else { panic!("{printed}") };
    let [p50, p99, p999, max] = ["p50-ms", "p99-ms", "p999-ms", "max-ms"].map(|name| writes[name].as_f64().unwrap());
    let count = writes["count"].as_u64().unwrap();
    let (head, tail) = (format!("all writes         {count:>7}:"), format!("the longest {max:.1} ms"));
    assert_eq!(writes["message"], format!("{head} p50 {p50:.1} ms, p99 {p99:.1} ms, p99.9 {p999:.1} ms, {tail}"));
    assert!(0.0 < p50 && [p50, p99, p999, max].is_sorted() && near_splits["count"] == 0, "{printed}");
    let [rate, seconds] = ["requests-per-second", "seconds"].map(|name| summary[name].as_f64().unwrap());
    assert!((rate * seconds).round() == count as f64 && summary["clients"] == 2, "{printed}");
}
