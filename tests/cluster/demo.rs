//! `matrixkv demo`, as the README has it. Its ports are fixed, so one test does all of it.

use std::{
    io::{BufRead, BufReader, Read, Write},
    net::TcpListener,
    process::{Child, Command, Stdio},
};

use crate::support::{Folder, Line, signal, wait, within};

const PORTS: [u16; 4] = [8080, 8081, 8082, 8083];

/// The port of node0 for clients of etcd, and the one that it takes if that one is in use.
const ETCD_PORTS: [u16; 2] = [2379, 18087];

/// The usual port of Redis, and that of node1.
const REDIS_PORTS: [u16; 2] = [6379, 18096];

struct Demo(Child);

impl Drop for Demo {
    fn drop(&mut self) {
        // Its nodes stop when it is gone.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn start(folder: &Folder, options: &[&str]) -> Demo {
    let mut command = Command::new(env!("CARGO_BIN_EXE_matrixkv"));
    command.args(["demo", "--dir"]).arg(folder.0.join("demo")).args(options);
    Demo(command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap())
}

/// The error of a demo that cannot start.
fn complaint(mut demo: Demo) -> String {
    let printed = BufReader::new(demo.0.stderr.take().unwrap()).lines().map(Result::unwrap).collect();
    assert_eq!(wait(&mut demo.0).code(), Some(1));
    printed
}

fn ask(port: u16, request: &str) -> String {
    let mut line = Line::open(&format!("127.0.0.1:{port}"));
    line.send(request.as_bytes());
    line.answer().body
}

/// Writes a key at the first endpoint that the demo has printed for `etcdctl`, and gives its port.
fn put_as_etcd(printed: &[String]) -> u16 {
    let endpoints = printed.iter().find_map(|line| line.strip_prefix("  etcdctl --endpoints 127.0.0.1:"));
    let port = endpoints.and_then(|rest| rest.split_once(',')).expect("it names endpoints").0.parse().unwrap();
    let body = r#"{"key":"YQ==","value":"Yg=="}"#;
    let put = format!("POST /v3/kv/put HTTP/1.1\r\nhost: x\r\ncontent-length: {}\r\n\r\n{body}", body.len());
    within("etcd's API takes a key", || ask(port, &put).contains("\"revision\""));
    port
}

/// Whether a client of Redis reads the README's key at this port.
fn reads_as_redis(port: u16) -> bool {
    let (mut line, mut replies) = (Line::open(&format!("127.0.0.1:{port}")), String::new());
    line.send(b"GET k1\r\nQUIT\r\n");
    line.0.read_to_string(&mut replies).is_ok() && replies == "$2\r\nv1\r\n+OK\r\n"
}

/// Runs the commands that the README has after the demo's start, and demands the output that it shows. `cargo test`
/// must not need curl, so the test sends curl's requests itself.
fn follow_the_readme(node0: &str) {
    let readme = include_str!("../../README.md").split("```").nth(1).expect("its first block of code");
    let mut commands = readme.split("\n$ ").skip(1).map(|rest| rest.split_once('\n').unwrap_or((rest, "")));
    let (start, nodes) = commands.next().unwrap();
    assert_eq!(start, "cargo demo");
    let send = |method: &str, url: &str, body: &str| {
        let (port, path) = url.strip_prefix("http://127.0.0.1:").and_then(|rest| rest.split_once('/')).unwrap();
        let head = format!("{method} /{path} HTTP/1.1\r\nhost: x\r\ncontent-length: {}", body.len());
        ask(port.parse().unwrap(), &format!("{head}\r\n\r\n{body}"))
    };
    for (command, rest) in commands {
        let output = match command.split(' ').map(|word| word.trim_matches('\'')).collect::<Vec<_>>()[..] {
            ["curl", "-d", body, url] => send("POST", url, body),
            ["curl", url] => send("GET", url, ""),
            ["kill", "-9", pid] if nodes.contains(&format!(":8080  pid {pid}\n")) => {
                signal("-KILL", node0.parse().unwrap());
                String::new()
            }
            _ => panic!("this test does not know the README's command {command:?}"),
        };
        assert_eq!(output, rest.lines().next().unwrap_or_default(), "{command}");
    }
}

#[test]
fn the_demo_serves_survives_a_kill_and_stops() {
    let folder = Folder::new();
    let taken = TcpListener::bind(("127.0.0.1", PORTS[0]));
    let output = complaint(start(&folder, &[]));
    assert!(output.contains("127.0.0.1:8080 cannot be bound"), "{output}");
    if taken.is_err() {
        // Bypasses the harness, which hides the output of a test that passes.
        let notice = "skipped: the demo's run; its ports are in use, by a demo or a cluster that is up";
        writeln!(std::io::stderr(), "{notice}").unwrap();
        return;
    }
    drop(taken);

    // If this fails, another program has the port.
    let etcd = TcpListener::bind(("127.0.0.1", ETCD_PORTS[0]));
    let is_redis_free = TcpListener::bind(("127.0.0.1", REDIS_PORTS[0])).is_ok();
    let mut demo = start(&folder, &[]);
    let mut lines = BufReader::new(demo.0.stdout.take().unwrap()).lines().map(Result::unwrap);
    let printed: Vec<String> = lines.by_ref().take_while(|line| !line.contains("Ctrl-C stops the cluster")).collect();
    let pids: Vec<&str> = printed.iter().filter_map(|line| line.split(" pid ").nth(1)).collect();
    assert_eq!(pids.len(), PORTS.len(), "{printed:?}");
    // From this moment on, the cluster must survive the loss of a node.
    let shards = ask(PORTS[0], "GET /shards HTTP/1.1\r\nhost: x\r\n\r\n");
    assert_eq!(shards.matches("\"learner\":false").count(), 3, "{shards}");
    assert_eq!(put_as_etcd(&printed), ETCD_PORTS[1]);
    follow_the_readme(pids[0]);
    let read = |port| ask(port, "GET /get?key=k1 HTTP/1.1\r\nhost: x\r\n\r\n").contains("\"value\":\"v1\"");
    let report = lines.find(|line| line.contains("is gone")).unwrap();
    assert!(report.contains("node0"), "{report}");
    within("the others read on", || PORTS[1..].iter().copied().all(read));
    within("node1 serves Redis", || reads_as_redis(REDIS_PORTS[1]));
    assert_eq!(printed.iter().any(|line| line.starts_with("  redis-cli get k1 ")), is_redis_free, "{printed:?}");
    if is_redis_free {
        within("the usual port of Redis serves without node0", || reads_as_redis(REDIS_PORTS[0]));
    }
    assert_eq!(printed.iter().any(|line| line.contains("development build")), env!("BUILD_PROFILE") == "debug");

    signal("-INT", demo.0.id());
    assert_eq!(wait(&mut demo.0).code(), Some(0));
    for port in PORTS {
        TcpListener::bind(("127.0.0.1", port)).unwrap();
    }

    // In the same folder. A node whose ports for etcd are all taken does without.
    let etcd_port = ETCD_PORTS[usize::from(etcd.is_err())];
    drop(etcd);
    let _of_node1 = TcpListener::bind(("127.0.0.1", ETCD_PORTS[1] + 10)).unwrap();
    let _redis = TcpListener::bind(("127.0.0.1", REDIS_PORTS[0]));
    let mut chaos = start(&folder, &["--chaos"]);
    let mut lines = BufReader::new(chaos.0.stdout.take().unwrap()).lines().map(Result::unwrap);
    let printed: Vec<String> = lines.by_ref().take_while(|line| !line.contains("Ctrl-C stops the cluster")).collect();
    assert_eq!(put_as_etcd(&printed), etcd_port);
    assert!(printed.iter().any(|line| line.starts_with("  redis-cli -p 18096 get k1 ")), "{printed:?}");
    let back = lines.find(|line| line.contains("all shards are fully replicated")).unwrap();
    assert!(back.ends_with(" 0 writes lost") && !back.contains(" 0 writes acknowledged"), "{back}");
    signal("-INT", chaos.0.id());
    assert_eq!(wait(&mut chaos.0).code(), Some(0));
}
