//! Promises to scripts that call `matrixkv ctl` or read its JSON.

use std::{
    io::{BufRead, BufReader, Write},
    net::TcpListener,
    process::{Command, Output},
    thread,
};

use serde_json::Value;

use crate::{
    stores::{cluster, leader, shard_at, store_of},
    support::{Folder, Line, ctl, done, single, within},
};

#[test]
fn a_missing_key_is_not_a_missing_node() {
    let folder = Folder::new();
    let mut node = single(&folder, "");
    let (code, _, stderr) = ctl(&node, &["get", "nothing"]);
    assert_eq!((code, stderr.as_str()), (4, "matrixkv: \"nothing\" is missing\n"));
    node.ask_to_stop();
    node.ends_with(0);
    let (code, _, stderr) = ctl(&node, &["get", "nothing"]);
    assert!(code == 6 && stderr.contains("refused"), "{code}: {stderr}");
}

/// As in `matrixkv ctl operators | head -n 0`.
#[test]
fn a_reader_that_has_gone_ends_a_command_quietly() {
    let folder = Folder::new();
    let node = single(&folder, "");
    within("it serves", || node.writes("k", "v"));
    for command in ["operators", "stores", "shards", "prophet", "scan", "get k", "config show"] {
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let mut matrixkv = Command::new(env!("CARGO_BIN_EXE_matrixkv"));
        matrixkv.args(["ctl", "--node", &node.plan.address()]).args(command.split(' ')).stdout(writer);
        let output = matrixkv.output().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success() && stderr.is_empty(), "{command}: {}, {stderr}", output.status);
    }
    node.stop();
}

/// Every number that is too long for a double, which is what jq and JavaScript read numbers into.
fn inexact(value: &Value, at: &str, found: &mut Vec<String>) {
    match value {
        Value::Number(number) if number.as_u64().is_some_and(|number| number > 1 << 53) => {
            found.push(format!("{at} = {number}"));
        }
        Value::Array(items) => items.iter().for_each(|item| inexact(item, at, found)),
        Value::Object(fields) => fields.iter().for_each(|(name, field)| inexact(field, &format!("{at} {name}"), found)),
        _ => {}
    }
}

#[test]
fn numbers_are_exact_for_every_reader_of_json() {
    let folder = Folder::new();
    let node = single(&folder, "");
    within("it serves", || node.writes("k", "v"));
    let mut found = Vec::new();
    for (port, path) in
        [(8080, "/prophet"), (8080, "/stores"), (8080, "/shards"), (8080, "/operators"), (2379, "/members")]
    {
        let mut line = Line::open(&format!("{}:{port}", node.plan.host));
        line.send(format!("GET {path} HTTP/1.1\r\nhost: x\r\n\r\n").as_bytes());
        inexact(&serde_json::from_str(&line.answer().body).unwrap(), path, &mut found);
    }
    assert!(found.is_empty(), "{found:?}");
    node.stop();
}

/// Two of three stores are gone, so no replica can lead any more.
#[test]
fn a_dead_store_is_not_shown_as_the_leader() {
    let folder = Folder::new();
    let mut nodes = cluster(&folder, 3, 3);
    let (shard, store) = (shard_at(&nodes[0], "")["shard-id"].to_string(), store_of(&nodes[1]));
    done(&nodes[0], &["transfer-leader", &shard, &store.to_string()]);
    within("it is shown", || leader(&shard_at(&nodes[0], "")) == Some(store));
    nodes.drain(1..).for_each(|node| drop(node.kill()));
    within("it is shown no more", || leader(&shard_at(&nodes[0], "")).is_none());
}

/// Runs `ctl` at a server whose `answer` gives a status and a body for the first line of a request.
fn ctl_at_mock(answer: impl Fn(&str) -> (u16, String) + Send + 'static, arguments: &str) -> Output {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let mut lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let (status, body) = answer(&lines.next().unwrap_or_default());
            lines.find(String::is_empty);
            let head = format!("HTTP/1.1 {status} \r\nconnection: close\r\ncontent-length: {}\r\n\r\n", body.len());
            stream.write_all((head + &body).as_bytes()).unwrap();
        }
    });
    let mut matrixkv = Command::new(env!("CARGO_BIN_EXE_matrixkv"));
    matrixkv.args(["ctl", "--node", &address]).args(arguments.split(' ')).output().unwrap()
}

/// The exit status and the standard output of `ctl`, at a server that answers every request with `body`.
fn ctl_against(body: &str, arguments: &str) -> (i32, String) {
    let body = body.to_owned();
    let output = ctl_at_mock(move |_| (200, body.clone()), arguments);
    (output.status.code().unwrap(), String::from_utf8(output.stdout).unwrap())
}

#[test]
fn a_cluster_of_an_older_release_gets_no_command() {
    // The releases 0.1.1 and 0.1.2 name no cluster version.
    for version in [r#"{"wire":11,"cluster-version":16}"#, r#"{"wire":11}"#] {
        let answer =
            move |request: &str| (200, if request.starts_with("GET /version") { version } else { "{}" }.into());
        let output = ctl_at_mock(answer, "set k v");
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(1) && stderr.contains("stop all nodes"), "{version}: {output:?}");
        assert!(ctl_at_mock(answer, "health").status.success());
    }
    assert_eq!(ctl_against(r#"{"wire":11,"cluster-version":17}"#, "set k v").0, 0);
}

#[test]
fn json_keeps_the_fields_of_a_newer_node() {
    let shard = concat!(
        r#"{"epoch":{"conf-ver":1,"version":1},"new":true,"range":{"end":"","start":""},"replicas":[],"#,
        r#""shard-id":7,"term":1}"#
    );
    let shards = format!(r#"{{"store-id":1,"shards":[{shard}],"also-new":1}}"#);
    assert_eq!(ctl_against(&shards, "-o json shards"), (0, format!("{shards}\n")));
    assert_eq!(ctl_against(&shards, "-o json shard 7"), (0, format!("{shard}\n")));
    assert_eq!(ctl_against(&shards, "-o json where k"), (0, format!("{shard}\n")));
}

#[test]
fn the_answer_of_another_program_is_not_shown_as_an_empty_cluster() {
    assert_eq!(ctl_against("<html>", "stores"), (1, String::new()));
    assert_eq!(ctl_against("{}", "get k"), (1, String::new()));
    assert_eq!(ctl_against("{}", "-o json stores"), (1, "{}\n".into()));
}
