//! The requests of a transcript, sent to running nodes:
//!
//! - `http METHOD PATH | NAME: VALUE | BODY`, with any number of headers and a percent-encoded body. With `etag` in
//!   the place of `http`, the value of the tag is a part of the answer;
//! - `metrics`, for the names, types and labels of the metrics, and `settings`, for their values;
//! - `redis COMMAND`;
//! - `etcd PATH | NAME: VALUE | BODY`, a call of the JSON gateway below `/v3/`. A watch ends at its first events;
//! - `matrixkv ARGUMENTS`.
//!
//! `$ETAG` is the last tag that was received, `$STORE` the first node's store, and `$SHARD` a shard of it.

use std::{
    io::{BufRead, BufReader},
    path::Path,
    process::Command,
};

use bytes::Bytes;
use http::Response;
use matrixkv::{client::http::Connection, env::real::RealEnv};
use percent_encoding::percent_decode_str;
use serde_json::{Map, Value, json};
use tokio::runtime::{Builder, Runtime};

use super::{
    program,
    transcript::{self, body},
};
use crate::{
    keyspaces::etcd_address,
    redis,
    support::{Line, Node, asked, within},
};

/// A longer body is compared by its length and its checksum.
const BODY_BYTES_MAX: usize = 16 << 10;

/// These headers belong to the connection, and not to the answer.
const TRANSPORT_HEADERS: [&str; 4] = ["connection", "content-length", "date", "transfer-encoding"];

/// Replays a transcript. HTTP requests go to each node in turn, and programs run in `folder`.
pub fn replay(path: &Path, nodes: &[Node], folder: &Path) {
    let mut session = Session { nodes, folder, runtime: runtime(), redis: None, tag: String::new(), requests: 0 };
    transcript::replay(path, |request| session.ask(request));
}

pub fn runtime() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

struct Session<'a> {
    nodes: &'a [Node],
    folder: &'a Path,
    runtime: Runtime,
    redis: Option<Line>,
    tag: String,
    requests: usize,
}

impl Session<'_> {
    fn ask(&mut self, request: &str) -> Value {
        let request = self.fill(request);
        match request.split_once(' ').unwrap_or((&request, "")) {
            ("http", request) => self.http(request),
            ("etag", request) => json!({ "answer": self.http(request), "etag": self.tag }),
            ("metrics", headers) => metrics(self.exchange(&format!("GET /metrics {headers}")).body()),
            ("settings", headers) => settings(&self.http(&format!("GET /config {headers}"))["body"]),
            ("redis", command) => self.redis(command),
            ("etcd", request) => self.etcd(request),
            ("matrixkv", arguments) if arguments.ends_with("etcd list") => without_unused(self.run(arguments)),
            ("matrixkv", arguments) => self.run(arguments),
            _ => panic!("{request:?} is no request"),
        }
    }

    fn fill(&self, request: &str) -> String {
        let mut request = request.replace("$ETAG", &self.tag);
        for (name, pointer) in [("$STORE", "/store-id"), ("$SHARD", "/shards/0/shard-id")] {
            if request.contains(name) {
                let shards = asked(&self.nodes[0], "/shards?local=true");
                let id = shards.pointer(pointer).unwrap().to_string();
                if name == "$SHARD" {
                    let explain = || self.nodes[0].request("GET", &format!("/explain?shard={id}"), b"");
                    within("Prophet has a heartbeat of the shard", || explain().status == 200);
                }
                request = request.replace(name, &id);
            }
        }
        request
    }

    fn http(&mut self, request: &str) -> Value {
        let (head, bytes) = self.exchange(request).into_parts();
        let mut headers = Map::new();
        for (name, value) in head.headers.iter().filter(|(name, _)| !TRANSPORT_HEADERS.contains(&name.as_str())) {
            let value = value.to_str().unwrap();
            if name == "etag" {
                self.tag = value.into();
            }
            headers.insert(name.to_string(), if name == "content-type" { value } else { "..." }.into());
        }
        let body = match bytes.len() {
            ..=BODY_BYTES_MAX => body(&bytes),
            _ if bytes.starts_with(b"{") => body(&bytes),
            length => json!({ "length": length, "crc32": crc32fast::hash(&bytes) }),
        };
        json!({ "status": head.status.as_u16(), "headers": headers, "body": body })
    }

    /// Sends the request again after 503, which says that it did not happen.
    fn exchange(&mut self, request: &str) -> Response<Bytes> {
        let Parts { target, mut headers, body } = Parts::of(request);
        let (method, path) = target.split_once(' ').unwrap();
        let address = self.next_node().plan.address();
        let host = headers.extract_if(.., |(name, _)| *name == "host").next().map_or(&*address, |(_, host)| host);
        let mut answer = Response::default();
        within(request, || {
            answer = self.runtime.block_on(async {
                let env = RealEnv::new().into_platform();
                let mut connection = Connection::open(&env, &address).await.unwrap().with_host(host.into());
                connection.exchange(method, path, &headers, &body).await.unwrap()
            });
            answer.status() != 503
        });
        answer
    }

    fn next_node(&mut self) -> &Node {
        self.requests += 1;
        &self.nodes[self.requests % self.nodes.len()]
    }

    fn etcd(&mut self, request: &str) -> Value {
        let Parts { target, headers, body: sent } = Parts::of(request);
        let headers: String = headers.iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect();
        let head = format!("POST /v3/{target} HTTP/1.1\r\nhost: x\r\n{headers}content-length: {}\r\n\r\n", sent.len());
        let mut line = Line::open(&etcd_address(self.next_node()));
        line.send(&[head.as_bytes(), &sent].concat());
        let mut answer = line.answer();
        if answer.head.contains("transfer-encoding: chunked") {
            // Each message of a stream is a line, between the lines with the lengths of the chunks.
            let mut lines = BufReader::new(line.0).lines().map(Result::unwrap);
            let wanted = if target == "watch" { "\"events\"" } else { "{" };
            answer.body = lines.find(|line| line.contains(wanted)).unwrap();
        }
        json!({ "status": answer.status, "body": body(answer.body.as_bytes()) })
    }

    /// Of an error only the code counts.
    fn redis(&mut self, command: &str) -> Value {
        let reply = self.redis.get_or_insert_with(|| redis::connect(&self.nodes[0])).ask(command);
        let reply = if reply.starts_with('-') { reply.split(' ').next().unwrap() } else { &reply };
        json!({ "status": reply[..1], "body": reply })
    }

    fn run(&self, arguments: &str) -> Value {
        let mut command = Command::new(program());
        command.current_dir(self.folder).env("MATRIXKV_NODES", self.nodes[0].plan.address());
        transcript::run(&mut command, arguments)
    }
}

/// The parts of a request that `|` separates.
struct Parts<'a> {
    target: &'a str,
    headers: Vec<(&'a str, &'a str)>,
    body: Vec<u8>,
}

impl Parts<'_> {
    fn of(request: &str) -> Parts<'_> {
        let mut parts = request.split('|').map(str::trim);
        let target = parts.next().unwrap();
        let (headers, bodies): (Vec<_>, Vec<_>) = parts.partition(|part| part.contains(": "));
        let headers = headers.iter().flat_map(|header| header.split_once(": ")).collect();
        Parts { target, headers, body: percent_decode_str(&bodies.concat()).collect() }
    }
}

fn settings(body: &Value) -> Value {
    let rows = body["settings"].as_array().into_iter().flatten();
    rows.map(|row| (row["key"].as_str().unwrap(), row["value"].clone())).collect()
}

/// The type of each metric, and each of its labels.
fn metrics(text: &[u8]) -> Value {
    let mut names = Map::new();
    for line in str::from_utf8(text).unwrap().lines() {
        if let Some((name, kind)) = line.strip_prefix("# TYPE ").and_then(|rest| rest.split_once(' ')) {
            names.insert(name.into(), kind.into());
        } else if let Some((name, labels)) = line.split_once('{').filter(|_| !line.starts_with('#')) {
            let labels = labels.split(',').filter_map(|label| label.split_once('='));
            names.extend(labels.map(|(label, _)| (format!("{name}.{label}"), "label".into())));
        }
    }
    names.into()
}

/// A keyspace that was only read appears in the list a moment later, in releases too. The transcripts were recorded
/// within that moment, which a slow machine misses.
fn without_unused(mut answer: Value) -> Value {
    if let Some(Value::Array(keyspaces)) = answer.pointer_mut("/body/keyspaces") {
        keyspaces.retain(|keyspace| keyspace["state"] != "unused");
    }
    answer
}
