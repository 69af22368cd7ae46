//! Once a tool has exited with 0, none of its writes takes effect any more, also if a first try has waited in a paused
//! node.

use std::{
    fs,
    io::{self, BufRead, BufReader, Read, Write},
    net::{TcpListener, TcpStream},
    sync::{Arc, Mutex},
    thread,
};

use serde_json::Value;

use crate::support::{Folder, Line, Node, asked, ctl, done, single, within};

/// The fate of the writes that a [`Relay`] gets.
#[derive(Clone, Copy, PartialEq)]
enum Writes {
    /// They wait for [`Relay::resume`], as in a paused node.
    Held,
    /// The node executes them at once.
    Executed,
}

/// A way to a node on which reads work and no write is answered. It closes the connection of a write, so that no test
/// waits for a timeout.
struct Relay {
    address: String,
    node: String,
    writes: Arc<Mutex<Vec<String>>>,
}

impl Relay {
    /// With a `version` it answers `GET /version` itself.
    fn new(node: &Node, fate: Writes, version: Option<u16>) -> Relay {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let relay = Relay { address, node: node.plan.address(), writes: Arc::default() };
        let (node, writes) = (relay.node.clone(), relay.writes.clone());
        thread::spawn(move || {
            for mut stream in listener.incoming().map(Result::unwrap) {
                let Some(request) = read_request(&stream) else { continue };
                if let Some(version) = version.filter(|_| request.starts_with("GET /version")) {
                    let _ =
                        write!(stream, "HTTP/1.1 200 -\r\nconnection: close\r\n\r\n{{\"cluster-version\":{version}}}");
                } else if request.starts_with("GET") || request.starts_with("POST /backups") {
                    // Raising the versions for a restore is as safe to repeat as a read.
                    let _ = io::copy(&mut send(&node, &request).0, &mut stream);
                } else {
                    if fate == Writes::Executed {
                        assert_eq!(send(&node, &request).answer().status, 200, "{request}");
                    }
                    writes.lock().unwrap().push(request);
                }
            }
        });
        relay
    }

    /// Runs `ctl` with this relay as its first node, and the node itself as its second.
    fn ctl(&self, arguments: &[&str]) -> (i32, String) {
        let output = std::process::Command::new(env!("CARGO_BIN_EXE_matrixkv"))
            .args(["ctl", "--node", &format!("{},{}", self.address, self.node)])
            .args(arguments)
            .output()
            .unwrap();
        (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
    }

    /// As [`Self::ctl`], for a command that must succeed although some of its writes got no answer.
    fn done(&self, arguments: &[&str]) -> String {
        let (code, output) = self.ctl(arguments);
        assert_eq!(code, 0, "{arguments:?}: {output}");
        assert!(!self.writes.lock().unwrap().is_empty(), "{arguments:?} has sent no write through the relay");
        output
    }

    /// Delivers the writes that have waited.
    fn resume(&self) {
        let writes = std::mem::take(&mut *self.writes.lock().unwrap());
        for request in &writes {
            within("a late write is judged", || !matches!(send(&self.node, request).answer().status, 503 | 504));
        }
    }
}

/// `None` if the client has hung up.
fn read_request(stream: &TcpStream) -> Option<String> {
    let (mut reader, mut request) = (BufReader::new(stream), String::new());
    while !request.ends_with("\r\n\r\n") {
        reader.read_line(&mut request).ok().filter(|bytes| *bytes > 0)?;
    }
    let length = request.lines().find_map(|line| line.strip_prefix("content-length: "));
    reader.take(length.map_or(0, |length| length.parse().unwrap())).read_to_string(&mut request).ok()?;
    Some(request)
}

fn send(node: &str, request: &str) -> Line {
    let mut line = Line::open(node);
    line.send(request.replacen("\r\n", "\r\nconnection: close\r\n", 1).as_bytes());
    line
}

fn serving(folder: &Folder) -> Node {
    let node = single(folder, "[limits]\nkey-bytes-max = \"10KB\"");
    within("it serves", || node.request("DELETE", "/kv/none", b"").status == 200);
    node
}

/// The path of a file with the keys `user/0` to `user/9`.
fn rows(folder: &Folder) -> String {
    let path = folder.0.join("rows");
    fs::write(&path, (0..10).map(|number| format!("user/{number}\told\n")).collect::<String>()).unwrap();
    path.display().to_string()
}

fn backup_of(node: &Node, folder: &Folder) -> String {
    let path = folder.0.join("backup").display().to_string();
    done(node, &["backup", &path]);
    path
}

fn assert_stays_deleted(node: &Node, relay: &Relay, prefix: &str) {
    done(node, &["delete", "--prefix", prefix]);
    relay.resume();
    assert_eq!(done(node, &["scan", "--prefix", prefix]), "", "deleted keys have come back");
}

#[test]
fn no_write_of_a_restore_arrives_late() {
    let folder = Folder::new();
    let node = serving(&folder);
    done(&node, &["load", &rows(&folder)]);
    done(&node, &["set", "user/0 with a TTL", "old", "--ttl", "1h"]);
    // Too long for a URL, so the restore takes another route.
    done(&node, &["set", &format!("user/0{}", " ".repeat(3000)), "old"]);
    let backup = backup_of(&node, &folder);
    done(&node, &["delete", "--prefix", "user/"]);
    let relay = Relay::new(&node, Writes::Held, None);

    for options in [&[][..], &["--prefix", "user/"]] {
        let output = relay.done(&[&["restore", &backup], options].concat());
        assert!(output.contains("12 of 12 keys") && !output.contains("warning"), "{output}");
        assert_stays_deleted(&node, &relay, "user/");
    }

    relay.done(&["restore", &backup, "--prefix", "user/", "--overwrite"]);
    // Neither half has seen the restore under its present range.
    done(&node, &["split", "user/1"]);
    let keys: Vec<_> = (0..10).map(|number| format!("user/{number}")).collect();
    keys.iter().for_each(|key| within("it is written", || node.writes(key, "new")));
    relay.resume();
    assert!(keys.iter().all(|key| node.reads(key, "new")), "newer values are lost");
}

#[test]
fn no_write_of_a_load_or_a_bench_arrives_late() {
    let folder = Folder::new();
    let node = serving(&folder);
    let relay = Relay::new(&node, Writes::Held, None);
    let output = relay.done(&["load", &rows(&folder)]);
    assert!(output.contains("10 of 10 keys") && !output.contains("unknown outcome 0"), "{output}");
    assert_stays_deleted(&node, &relay, "user/");

    let output = relay.done(&["bench", "--seconds", "2", "--clients", "2", "--keys", "5", "--rate", "20"]);
    assert!(!output.contains("tried again 0;"), "{output}");
    assert_stays_deleted(&node, &relay, "bench");
}

#[test]
fn a_node_that_is_starting_does_not_speak_for_its_cluster() {
    let folder = Folder::new();
    let node = serving(&folder);
    let relay = Relay::new(&node, Writes::Held, Some(0));
    relay.done(&["load", &rows(&folder), "--in-flight", "1"]);
    assert!(relay.writes.lock().unwrap()[0].contains("client-session"));
}

#[test]
fn a_load_that_gives_up_names_its_unknown_writes() {
    let folder = Folder::new();
    let node = serving(&folder);
    let relay = Relay::new(&node, Writes::Held, None);
    let only_relay = Relay { node: relay.address.clone(), ..relay };
    let (code, output) = only_relay.ctl(&["load", &rows(&folder), "--give-up", "1"]);
    assert!(code == 1 && output.contains("10 keys have an unknown outcome"), "{code}: {output}");
}

#[test]
fn a_restore_sends_each_user_and_setting_once() {
    let folder = Folder::new();
    let (old, new, other) = (serving(&folder), serving(&folder), serving(&folder));
    done(&old, &["config", "set", "low-space-ratio", "0.95"]);
    let added: Value =
        serde_json::from_str(&done(&old, &["-o", "json", "user", "add", "root", "--role", "admin"])).unwrap();
    let as_root = |node: &Node, arguments: &[&str]| {
        done(node, &[&["--token", added["token"].as_str().unwrap()], arguments].concat())
    };
    let backup = folder.0.join("backup").display().to_string();
    as_root(&old, &["backup", &backup]);

    // Nothing shows that the command has arrived, so the restore must not succeed.
    let relay = Relay::new(&new, Writes::Held, None);
    let (code, output) = relay.ctl(&["restore", &backup, "--give-up", "1"]);
    assert!(code == 1 && output.contains("may still take effect"), "{code}: {output}");
    assert_eq!(asked(&new, "/users")["users"], Value::Array(Vec::new()));
    relay.resume();
    let token = output.split_once("demands a token, it is ").unwrap().1.trim();
    assert!(done(&new, &["--token", token, "user", "list"]).contains("matrixkv-restore"));

    // Only the answers are lost.
    let relay = Relay::new(&other, Writes::Executed, None);
    let only_relay = Relay { node: relay.address.clone(), ..relay };
    only_relay.done(&["restore", &backup]);
    assert_eq!(only_relay.writes.lock().unwrap().len(), 4, "two users are added, one is removed, and one setting");
    for shown in [["user", "list"], ["config", "show"]] {
        assert_eq!(as_root(&other, &shown), as_root(&old, &shown));
    }
}

#[test]
fn a_single_command_is_sent_once_and_reports_its_unknown_outcome() {
    let folder = Folder::new();
    let node = serving(&folder);
    let txn = folder.0.join("txn").display().to_string();
    fs::write(&txn, r#"{"then":[{"op":"add","key":"a","by":1}]}"#).unwrap();
    let (store, shard) = (&node.plan.host, asked(&node, "/shards")["shards"][0]["shard-id"].to_string());
    assert_eq!(ctl(&node, &["shard", &shard]).0, 0);
    let relay = Relay::new(&node, Writes::Held, None);
    for command in [
        &["set", "key", "value"][..],
        &["delete", "key"],
        &["delete", "--prefix", "key"],
        &["txn", &txn],
        &["config", "set", "low-space-ratio", "0.95"],
        // The cluster shows the effects of these two anyway, and never that of the last one.
        &["undrain", store],
        &["transfer-leader", &shard, store],
        &["remove-replica", &shard, store, "--wait", "20"],
    ] {
        let (code, output) = relay.ctl(command);
        assert_eq!((code, relay.writes.lock().unwrap().drain(..).count()), (3, 1), "{command:?}: {output}");
    }
}
