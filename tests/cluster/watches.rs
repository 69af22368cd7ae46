//! Watches through the Rust client and `ctl`, and their deletion of ranges.

use std::{
    assert_matches,
    io::{BufRead, BufReader, Read},
    process::{Child, ChildStdout, Command, Stdio},
    time::Duration,
};

use futures_util::StreamExt;
use matrixkv::client::{Client, Event, Failure, Keys, Start, Watch};
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::{
    members::three,
    support::{Folder, Node, PATIENCE, ctl, done, signal, single, wait, within},
    transactions::{runtime, two_shards},
};

/// The next event that is more than a sign of life, in a few words.
async fn heard(watch: &mut Watch) -> String {
    let words = |event| match event {
        Event::Put { key, value, is_listed: true, .. } => {
            Some(format!("row {} {}", key.escape_ascii(), value.escape_ascii()))
        }
        Event::Put { key, value, .. } => Some(format!("put {} {}", key.escape_ascii(), value.escape_ascii())),
        Event::Delete(key) => Some(format!("delete {}", key.escape_ascii())),
        Event::Expire(key) => Some(format!("expire {}", key.escape_ascii())),
        Event::DeleteRange(Keys { start, end }) => {
            Some(format!("range {} {}", start.escape_ascii(), end.escape_ascii()))
        }
        Event::Position => None,
        Event::Interrupted(_) => Some("interrupted".into()),
        other => Some(format!("{other:?}")),
    };
    let hearing = async {
        loop {
            if let Some(words) = words(watch.next().await.expect("the watch goes on").unwrap()) {
                return words;
            }
        }
    };
    timeout(PATIENCE, hearing).await.expect("an event comes")
}

/// The first node of the watcher fails while a key is written. The watcher must hear each value once, and in order.
fn outlives(fail: impl FnOnce(&Node)) {
    let folder = Folder::new();
    let nodes = three(&folder);
    let addresses: Vec<_> = nodes.iter().map(|node| node.plan.address()).collect();
    runtime().block_on(async {
        let client = Client::new(&addresses).with_timeout(Duration::from_secs(2)).with_retries(PATIENCE);
        let writer = Client::new(&addresses[1..]).with_retries(PATIENCE);
        let mut watch = client.watch(Keys::prefix("k"), Start::List).await.unwrap();
        assert_eq!([heard(&mut watch).await, heard(&mut watch).await], ["row k v", "Listed"]);
        let write = async |values: std::ops::Range<u32>| {
            for value in values {
                writer.set("k", value.to_string()).await.unwrap();
            }
        };
        write(0..10).await;
        assert_eq!(heard(&mut watch).await, "put k 0");
        fail(&nodes[0]);
        write(10..20).await;
        for value in 1..20 {
            let mut words = heard(&mut watch).await;
            // The other nodes may refuse during an election.
            while words == "interrupted" {
                words = heard(&mut watch).await;
            }
            assert_eq!(words, format!("put k {value}"));
        }
    });
}

#[test]
fn a_watch_outlives_a_killed_node() {
    outlives(|node| signal("-KILL", node.pid()));
}

#[test]
#[ignore = "long: run by `.ci/run`"]
fn a_watch_outlives_a_node_that_stops() {
    outlives(Node::ask_to_stop);
}

#[test]
#[ignore = "long: run by `just soak`"]
fn a_watch_outlives_a_paused_node() {
    outlives(|node| signal("-STOP", node.pid()));
}

#[test]
fn a_program_hears_each_kind_of_change_of_any_bytes() {
    let folder = Folder::new();
    let node = single(&folder, "");
    let runtime = runtime();
    let _inside = runtime.enter();
    let client = Client::new([node.plan.address()]);
    let mut watch = runtime.block_on(async {
        client.set(b"\xfe1", "before").await.unwrap();
        let mut watch = client.watch(Keys::prefix([0xfe]), Start::Now).await.unwrap();
        client.set(b"\xff", "outside").await.unwrap();
        client.set(b"\xfe2", b"\n\xff").await.unwrap();
        client.delete(b"\xfe1").await.unwrap();
        client.set_for(b"\xfe3", "", Duration::from_millis(20)).await.unwrap();
        for words in [r"put \xfe2 \n\xff", r"delete \xfe1", r"put \xfe3 ", r"expire \xfe3"] {
            assert_eq!(heard(&mut watch).await, words);
        }
        client.delete_prefix([0xfe]).await.unwrap();
        assert_eq!(heard(&mut watch).await, r"range \xfe \xff");
        assert_eq!(client.scan([], 9).await.unwrap().rows, [(vec![0xff].into(), "outside".into())]);

        let token = watch.token();
        for refused in [
            client.resume_watch(&token[..token.len() - 3]).await.map(drop),
            client.watch(Keys::range("b", "a"), Start::Now).await.map(drop),
            client.delete_prefix("").await,
            client.delete_range(Keys::range("b", "a")).await,
        ] {
            assert_matches!(refused, Err(Failure::Invalid(_)));
        }
        client.set(b"\xfe4", "stays").await.unwrap();
        assert_eq!(heard(&mut watch).await, r"put \xfe4 stays");
        watch
    });

    // The only replica forgets its history with a restart.
    let plan = node.kill();
    assert_eq!(runtime.block_on(heard(&mut watch)), "interrupted");
    let mut node = plan.start();
    node.wait_until_ready();
    runtime.block_on(async {
        client.delete_range(Keys::all()).await.unwrap();
        let words = heard(&mut watch).await;
        assert!(words == r"range \xfe \xff" || words.starts_with("ReadAgain"), "{words}");
        assert_eq!(client.scan([], 9).await.unwrap().rows, []);
    });
}

/// With so many shards an event has no whole token.
#[test]
fn a_token_resumes_behind_any_event_of_many_shards() {
    let folder = Folder::new();
    let node = single(&folder, "");
    let keys: Vec<_> = (10..30).map(|number| format!("k{number}")).collect();
    runtime().block_on(async {
        let client = Client::new([node.plan.address()]).with_retries(PATIENCE);
        for (place, key) in keys.iter().enumerate() {
            let body = json!({ "key": key }).to_string();
            within("the shard is split", || node.request("POST", "/split", body.as_bytes()).status == 200);
            // Neighbours with equal revisions would be one span.
            for _ in 0..=place % 2 * 3 {
                client.set(key, "old").await.unwrap();
            }
        }
        let mut watch = client.watch(Keys::prefix("k"), Start::List).await.unwrap();
        let mut hear_all = async |count: usize| {
            let mut all = Vec::new();
            for _ in 0..count {
                all.push(heard(&mut watch).await);
                watch = client.resume_watch(&watch.token()).await.unwrap();
            }
            all.sort();
            all
        };
        let each = |start: &str, end: &str| keys.iter().map(|key| format!("{start} {key} {end}")).collect::<Vec<_>>();
        assert_eq!(hear_all(keys.len()).await, each("row", "old"));
        assert_eq!(hear_all(1).await, ["Listed"]);
        for key in &keys {
            client.set(key, "new").await.unwrap();
        }
        assert_eq!(hear_all(keys.len()).await, each("put", "new"));
        client.delete("k10").await.unwrap();
        assert_eq!(hear_all(1).await, ["delete k10"]);
    });
}

/// A `ctl watch` that is killed when it is dropped.
struct Watching(Child);

impl Watching {
    fn start(node: &Node, arguments: &[&str]) -> (Watching, BufReader<ChildStdout>) {
        let mut command = Command::new(env!("CARGO_BIN_EXE_matrixkv"));
        command.args(["ctl", "--node", &node.plan.address(), "watch"]).args(arguments);
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap());
        (Watching(child), lines)
    }

    /// Its standard error, after it has ended with status 0.
    fn ends(&mut self) -> String {
        let (status, mut stderr) = (wait(&mut self.0), String::new());
        self.0.stderr.take().unwrap().read_to_string(&mut stderr).unwrap();
        assert!(status.success(), "{status}: {stderr}");
        stderr
    }
}

impl Drop for Watching {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn ctl_watches_until_a_signal_or_a_closed_pipe_and_goes_on_with_its_token() {
    let folder = Folder::new();
    let node = single(&folder, "");
    done(&node, &["set", "p/a", "1"]);
    let (mut watching, lines) = Watching::start(&node, &["--prefix", "p/", "--list"]);
    let mut lines = lines.lines().map(Result::unwrap);
    assert_eq!([lines.next().unwrap(), lines.next().unwrap()], ["put\tp/a\t1", "listed"]);
    done(&node, &["set", "p/\x1b[2J", "a\tb\n\\"]);
    assert_eq!(lines.next().unwrap(), "put\tp/\\x1b[2J\ta\\tb\\n\\\\");
    signal("-INT", watching.0.id());
    let stderr = watching.ends();
    let token = stderr.split_whitespace().last().unwrap();

    done(&node, &["delete", "p/a"]);
    assert_eq!(node.request("PUT", "/kv/p/%FF?ttl=1h", b"v").status, 200);
    done(&node, &["delete", "--prefix", "p"]);
    let printed = done(&node, &["-o", "json", "watch", "--resume", token, "--count", "3"]);
    let events: Vec<Value> = printed.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert!(events[0]["event"] == "position" && events.last().unwrap()["event"] == "position", "{printed}");
    let changes: Vec<_> = events.iter().filter(|event| event["event"] != "position").collect();
    assert!(changes[0]["event"] == "delete" && changes[0]["key"] == "p/a", "{printed}");
    assert!(changes[1]["key-base64"] == "cC//" && changes[1]["ttl-ms"].is_u64(), "{printed}");
    let token = changes[1]["token"].as_str().unwrap();
    assert_eq!(done(&node, &["watch", "--resume", token, "--count", "1"]), "delete-range\tp/\tp0\n");

    let (mut watching, mut lines) = Watching::start(&node, &["a", "--end", "b", "--list"]);
    assert_eq!(lines.by_ref().lines().next().unwrap().unwrap(), "listed");
    drop(lines);
    watching.ends();

    for (arguments, code) in
        [("", 2), ("--prefix", 2), ("a --prefix b", 2), ("a --resume x", 2), ("b --end a", 2), ("--resume x", 1)]
    {
        let arguments: Vec<_> = ["watch"].into_iter().chain(arguments.split_whitespace()).collect();
        let (found, stdout, stderr) = ctl(&node, &arguments);
        assert!(found == code && stdout.is_empty() && !stderr.is_empty(), "{arguments:?}: {found} {stdout}{stderr}");
    }
    signal("-KILL", node.pid());
    within("no node can be reached", || ctl(&node, &["watch", "k"]).0 == 6);
}

#[test]
fn ctl_deletes_a_prefix_or_a_range_over_shards() {
    let folder = Folder::new();
    let node = two_shards(&folder);
    for key in ["a", "l", "l/1", "m", "m/1", "n", "z"] {
        assert!(node.writes(key, "v"));
    }
    for wrong in [["n", "--end", "l"], ["l", "--end", ""], ["", "--end", "n"], ["l", "--end=n", "--prefix"]] {
        assert_eq!(ctl(&node, &[&["delete"], &wrong[..]].concat()).0, 2, "{wrong:?}");
    }
    assert_eq!(done(&node, &["delete", "l/", "--end", "n"]), "3 keys from \"l/\" on and before \"n\" are deleted\n");
    assert_eq!(done(&node, &["-o", "json", "delete", "--prefix", "z"]), "{\"deleted\":1,\"prefix\":\"z\"}\n");
    assert!(node.writes("m", "again"));
    assert_eq!(done(&node, &["scan"]), "a\tv\nl\tv\nm\tagain\nn\tv\n");
}
