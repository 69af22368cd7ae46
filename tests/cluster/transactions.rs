//! Transactions over shards: by HTTP, by `ctl txn` and by the client for programs.

use std::{
    fs,
    io::Write,
    process::{Command, Stdio},
    sync::Arc,
    time::Duration,
};

use matrixkv::client::{Client, Failure, Step, Txn, When};
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use crate::{
    stores::{HEARTBEATS, cluster_that_heartbeats},
    support::{Answer, Folder, Line, Node, PATIENCE, Plan, ctl, done, single, within},
    users,
    watch_http::{self, bearer},
};

/// One node whose keys below `m` are in one shard, and the others in a second one.
pub fn two_shards(folder: &Folder) -> Node {
    let node = single(folder, "");
    done(&node, &["split", "m"]);
    node
}

pub fn runtime() -> Runtime {
    tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap()
}

/// A request with these lines in its head.
fn request(head: &str, body: &Value) -> String {
    let body = body.to_string();
    format!("POST /txn HTTP/1.1\r\nhost: x\r\n{head}content-length: {}\r\n\r\n{body}", body.len())
}

fn send(node: &Node, head: &str, body: &Value) -> Answer {
    let mut line = Line::open(&node.plan.address());
    line.send(request(head, body).as_bytes());
    line.answer()
}

/// The answer to a transaction that must be done.
pub fn txn(node: &Node, head: &str, body: &Value) -> Value {
    let answer = send(node, head, body);
    assert_eq!(answer.status, 200, "{body}: {answer:?}");
    serde_json::from_str(&answer.body).unwrap()
}

pub fn set(key: &str, value: &str) -> Value {
    json!({ "op": "set", "key": key, "value": value })
}

fn add(key: &str, by: i64) -> Value {
    json!({ "op": "add", "key": key, "by": by })
}

fn get(key: &str) -> Value {
    json!({ "op": "get", "key": key })
}

#[test]
fn one_branch_is_done_on_all_shards_or_nothing_is() {
    let folder = Folder::new();
    let node = two_shards(&folder);
    let open = json!({
        "if": [{ "key": "a", "exists": false }, { "key": "z", "exists": false }],
        "then": [add("a", 7), set("z", "text"), { "op": "set", "key-base64": "/w==", "value-base64": "/g==", "ttl": "1h" }],
        "else": [get("a"), get("b"), { "op": "get", "key-base64": "/w==" }],
    });
    let first = txn(&node, "", &open);
    let version = &first["results"][0]["version"];
    assert_eq!(first["branch"], "then");
    assert_eq!(first["results"][0], json!({ "found": false, "version": version, "number": 7 }));
    assert!(node.get("a").head.contains(&format!("etag: {version}")) && node.reads("z", "text"));

    let second = txn(&node, "", &open);
    let [a, b, raw] = [0, 1, 2].map(|place| &second["results"][place]);
    assert_eq!(second["branch"], "else");
    assert_eq!((a, b), (&json!({ "found": true, "version": version, "value": "7" }), &json!({ "found": false })));
    assert!(raw.get("value").is_none(), "{raw}");
    assert!(raw["value-base64"] == "/g==" && raw["ttl"].as_str().unwrap().ends_with("ms"), "{raw}");

    let unfit = send(&node, "", &json!({ "then": [add("a", 1), add("z", 1)] }));
    assert!(unfit.status == 400 && unfit.body.contains("not an integer"), "{unfit:?}");
    let rename = json!({
        "if": [{ "key": "a", "version": version }, { "key": "z", "value": "text" }],
        "then": [{ "op": "copy", "from": "a", "key": "y" }, { "op": "delete", "key": "a" }],
    });
    assert_eq!(txn(&node, "", &rename)["branch"], "then");
    assert!(node.reads("y", "7") && node.has_nothing_at("a"));
    assert_eq!(txn(&node, "", &rename), json!({ "branch": "else", "results": [], "error": "" }));
    assert_eq!(txn(&node, "", &json!({})), json!({ "branch": "then", "results": [], "error": "" }));
}

#[test]
fn a_user_needs_the_right_for_each_key_of_both_branches() {
    let folder = Folder::new();
    let node = two_shards(&folder);
    let root = users::add(None, &node, &["root", "--role", "admin"]);
    let token = users::add(Some(&root), &node, &["alice", "--write", "a/", "--read", "z/"]);
    let alice = format!("authorization: Bearer {token}\r\n");
    let own = set("a/1", "v");
    for denied in [
        json!({ "then": [own, set("z/1", "v")] }),
        json!({ "then": [own, get("secret")] }),
        json!({ "then": [own], "else": [set("z/1", "v")] }),
        json!({ "if": [{ "key": "secret", "exists": false }], "then": [own] }),
        json!({ "then": [own, { "op": "copy", "from": "secret", "key": "a/2" }] }),
        json!({ "then": [own, { "op": "copy", "from": "a/1", "key": "z/1" }] }),
    ] {
        assert_eq!(send(&node, &alice, &denied).status, 403, "{denied}");
    }
    assert_eq!(send(&node, "", &json!({ "then": [own] })).status, 401);
    let allowed = txn(&node, &alice, &json!({ "then": [get("z/1"), own] }));
    assert!(allowed["results"].as_array().unwrap().iter().all(|result| result["found"] == false), "{allowed}");
}

#[test]
fn an_idempotency_key_belongs_to_its_user() {
    let folder = Folder::new();
    let node = two_shards(&folder);
    // The second key is in the same shard, and then in another one.
    let programs = [("a", "b"), ("c", "z")].map(|(first, second)| json!({ "then": [add(first, 1), add(second, 1)] }));
    let counts = |node: &Node, login: &str, name: &str| {
        let head = format!("{login}idempotency-key: {name}\r\n");
        programs.each_ref().map(|program| txn(node, &head, program)["results"][1]["number"].as_i64())
    };
    assert_eq!(counts(&node, "", "early"), [Some(1); 2]);
    let root = users::add(None, &node, &["root", "--role", "admin"]);
    let [ann, bob] = ["ann", "bob"].map(|name| bearer(&users::add(Some(&root), &node, &[name, "--write", ""])));
    // A node of cluster version 14 sends the same id as one without users.
    assert_eq!(counts(&node, &ann, "early"), [Some(1); 2]);
    for _ in 0..2 {
        assert_eq!([counts(&node, &ann, "same"), counts(&node, &bob, "same")], [[Some(2); 2], [Some(3); 2]]);
    }
    let put = |login: &str| {
        let answer = watch_http::send(&node, "PUT /kv/k", &format!("{login}idempotency-key: same\r\n"), "v").answer();
        answer.head.lines().find(|line| line.starts_with("etag")).unwrap().to_owned()
    };
    let tags = [put(&ann), put(&bob)];
    assert_ne!(tags[0], tags[1]);
    assert_eq!([put(&ann), put(&bob)], tags);
    let head = format!("{}idempotency-key: same\r\n", bearer(&root));
    assert_eq!(watch_http::send(&node, "PUT /kv/k", &head, "another value").answer().status, 200);

    // The retry of a user's write has no user on this node.
    let plan = node.kill();
    let mut node = Plan { config: format!("{}\n[security]\ntoken-auth = false\n", plan.config), ..plan }.start();
    node.wait_until_ready();
    assert_eq!(counts(&node, &bob, "same"), [Some(3); 2]);
}

#[test]
fn a_copy_with_the_same_idempotency_key_changes_nothing() {
    let folder = Folder::new();
    let node = two_shards(&folder);
    // The second key is in the same shard, and then in another one.
    for (first, second) in [("a", "b"), ("c", "z")] {
        let both = json!({ "then": [add(first, 1), add(second, 1)] });
        let [original, copy] = [(); 2].map(|()| txn(&node, "idempotency-key: 7c1f\r\n", &both));
        assert_eq!(original["results"][1]["number"], 1);
        assert_eq!(copy, original);
        assert_eq!(txn(&node, "idempotency-key: other\r\n", &both)["results"][1]["number"], 2);

        // The copy gets the first branch, although the condition holds by then.
        let later = json!({ "if": [{ "key": second, "value": "3" }], "then": [set(first, "wrong")] });
        assert_eq!(txn(&node, "idempotency-key: 9e2b\r\n", &later)["branch"], "else");
        assert!(node.writes(second, "3"));
        assert_eq!(txn(&node, "idempotency-key: 9e2b\r\n", &later)["branch"], "else");
        assert!(node.reads(first, "2"));
    }
}

#[test]
fn a_retry_with_a_changed_body_is_refused_also_on_a_busy_key() {
    let folder = Folder::new();
    let node = two_shards(&folder);
    // Every other receipt is in the account's shard.
    let pay = |order: usize, time: &str| {
        let payment = json!({ "then": [add("account", -1), set(["b", "z"][order % 2], time)] });
        send(&node, &format!("idempotency-key: order-{order}\r\n"), &payment).status
    };
    (0..60).for_each(|order| assert_eq!(pay(order, "12:00:00"), 200));
    (0..60).for_each(|order| assert_eq!([pay(order, "12:00:05"), pay(order, "12:00:00")], [422, 200], "{order}"));
    assert!(node.reads("account", "-60") && node.reads("b", "12:00:00") && node.reads("z", "12:00:00"));
}

#[test]
fn a_busy_key_remembers_its_ids_through_a_split_and_a_merge() {
    let folder = Folder::new();
    let node = two_shards(&folder);
    // The counter sorts first, and so remembers the ids. Every other ticket is in its shard.
    let sell = |number: u64| {
        let ticket = format!("{}/{number}", ["d", "ticket"][number as usize % 2]);
        let sale = json!({ "then": [add("count", 1), set(&ticket, "paid")] });
        txn(&node, &format!("idempotency-key: {number}\r\n"), &sale)["results"][0]["number"].clone()
    };
    (1..=300).for_each(|number| assert_eq!(sell(number), number));
    done(&node, &["split", "c"]);
    (1..=300).step_by(7).for_each(|number| assert_eq!(sell(number), number));
    done(&node, &["merge", "c"]);
    (1..=301).step_by(5).for_each(|number| assert_eq!(sell(number), number));
    assert!(node.reads("count", "301"));
}

#[test]
fn bad_input_is_refused_and_locks_no_key() {
    let folder = Folder::new();
    let node = two_shards(&folder);
    let key = |number: usize| format!("{}{number}", ["a", "z"][number % 2]);
    let sets = |count: usize| json!({ "then": (0..count).map(|number| set(&key(number), "v")).collect::<Vec<_>>() });
    for (head, body, part) in [
        ("", sets(100_000), "more than 2048 entries"),
        ("", sets(1025), "1024"),
        ("", json!({ "then": [set("a0", "v"), { "op": "set", "key": "z1", "vaule": "v" }] }), "unknown field `vaule`"),
        ("if-match: *\r\n", sets(2), "if-match"),
        ("idempotency-key: \r\n", sets(2), "1 to 255"),
    ] {
        let answer = send(&node, head, &body);
        assert!(answer.status == 400 && answer.body.contains(part), "{part}: {answer:?}");
    }
    assert_eq!(node.request("POST", "/txn?ttl=1s", sets(2).to_string().as_bytes()).status, 400);
    assert!(node.has_nothing_at("a0") && node.has_nothing_at("z1"));
    assert_eq!(txn(&node, "", &sets(1024))["results"].as_array().unwrap().len(), 1024);
}

#[test]
fn a_client_that_vanishes_leaves_all_or_nothing_and_no_lock() {
    let folder = Folder::new();
    let node = two_shards(&folder);
    let both = request("", &json!({ "then": [add("a", 1), add("z", 1)] }));
    for round in 0..40 {
        let mut line = Line::open(&node.plan.address());
        line.send(&both.as_bytes()[..both.len() - round % 2]);
        // Without lingering the connection is reset.
        rustix::net::sockopt::set_socket_linger(&line.0, Some(Duration::ZERO)).unwrap();
    }
    let mut sums = Value::Null;
    within("no request is in flight", || {
        sums = txn(&node, "", &json!({ "then": [add("a", 0), add("z", 0)] }))["results"].clone();
        assert_eq!(sums[0]["number"], sums[1]["number"]);
        node.request("GET", "/metrics", b"").body.contains("matrixkv_requests_in_flight 0\n")
    });
    assert!(sums[0]["number"].as_i64().unwrap() <= 20, "half a body is no transaction: {sums}");
    assert!(node.writes("a", "free") && node.writes("z", "free"));
}

#[test]
fn sixty_four_clients_on_one_hot_key_all_finish() {
    let folder = Folder::new();
    // The last client waits for 63 others. With the default deadline the speed of the machine would decide.
    let nodes = cluster_that_heartbeats(&format!("{HEARTBEATS}limits.request-deadline = \"30s\"\n"), &folder, 3, 3);
    done(&nodes[0], &["split", "m"]);
    let runtime = runtime();
    let _inside = runtime.enter();
    let clients: Vec<_> =
        nodes.iter().map(|node| Arc::new(Client::new([node.plan.address()]).with_timeout(PATIENCE))).collect();
    let tasks = (0..64).map(|number| {
        let client = clients[number % 3].clone();
        runtime.spawn(async move {
            let own = &format!("z{number}");
            for _ in 0..3 {
                client.txn(&Txn::new().then(Step::add("added", 1)).then(Step::add(own, 1))).await?;
            }
            client
                .transact(|keys| async move {
                    let count = keys.get("appended").await?.unwrap_or_default();
                    keys.set("appended", [&count[..], b"x"].concat());
                    keys.delete(own);
                    Ok::<_, Failure>(())
                })
                .await
        })
    });
    for task in tasks.collect::<Vec<_>>() {
        runtime.block_on(task).unwrap().unwrap();
    }
    assert!(nodes[1].reads("added", "192") && nodes[2].reads("appended", &"x".repeat(64)));
    assert!(nodes[0].has_nothing_at("z63"));
}

#[test]
fn a_hot_first_key_is_not_locked_for_ever_after_a_conflict() {
    demand_few_conflicts("a", "z");
}

#[test]
fn a_hot_last_key_is_not_locked_either() {
    demand_few_conflicts("z", "a");
}

/// Clients add to the key `hot`, each time with a new key that begins with `cold`.
fn demand_few_conflicts(hot: &str, cold: &str) {
    const CLIENTS: u64 = 16;
    const EACH: u64 = 100;
    let folder = Folder::new();
    let node = &two_shards(&folder);
    let client = |number: u64| {
        let both = json!({ "then": [add(hot, 1), add(&format!("{cold}{number}"), 1)] });
        // A transaction with an id locks all its keys.
        txn(node, &format!("idempotency-key: {number}\r\n"), &both);
        for round in 1..EACH {
            txn(node, "", &json!({ "then": [add(hot, 1), add(&format!("{cold}{number}-{round}"), 1)] }));
        }
    };
    std::thread::scope(|scope| (0..CLIENTS).for_each(|number| drop(scope.spawn(move || client(number)))));
    assert!(node.reads(hot, &(CLIENTS * EACH).to_string()));
    let mut line = Line::open(&node.plan.address());
    line.send(b"GET /metrics HTTP/1.1\r\nhost: x\r\n\r\n");
    let metrics = line.answer().body;
    let counted = metrics.lines().find_map(|line| line.split_once("transaction_events_total{event=\"conflict\"} "));
    let conflicts: u64 = counted.map_or(0, |(_, count)| count.parse().unwrap());
    println!("{conflicts} conflicts");
    assert!(conflicts < CLIENTS * EACH / 2);
}

#[test]
fn a_closure_returns_nothing_that_it_has_made_of_two_moments() {
    let folder = Folder::new();
    let node = &two_shards(&folder);
    let runtime = runtime();
    let _inside = runtime.enter();
    let client = Client::new([node.plan.address()]);
    // The first run sees the keys differ. It then returns that, fails, or writes.
    for ending in ["result", "error", "write"] {
        let mut runs = 0;
        let equal = runtime.block_on(client.transact(|keys| {
            runs += 1;
            let is_first = runs == 1;
            async move {
                let a = keys.get("a").await?;
                if is_first {
                    txn(node, "", &json!({ "then": [set("a", ending), set("z", ending)] }));
                }
                let is_equal = keys.get("z").await? == a && keys.get("a").await? == a;
                match ending {
                    "error" if !is_equal => return Err(Failure::Invalid("they differ".into())),
                    "write" if !is_equal => keys.set("differed", ""),
                    _ => {}
                }
                Ok(is_equal)
            }
        }));
        assert_eq!((equal, runs), (Ok(true), 2), "{ending}");
    }
    let failed = runtime.block_on(client.transact(|keys| async move {
        keys.get("a").await?;
        keys.set_for("differed", "own", Duration::from_secs(60));
        keys.delete("z");
        assert_eq!((keys.get("differed").await?, keys.get("z").await?), (Some("own".into()), None));
        Err::<(), _>(Failure::Invalid("the closure gives up".into()))
    }));
    assert_eq!(failed, Err(Failure::Invalid("the closure gives up".into())));
    assert!(node.has_nothing_at("differed") && node.reads("z", "write"));
}

#[test]
fn a_program_in_rust_sends_each_kind_of_step() {
    let folder = Folder::new();
    let node = two_shards(&folder);
    let runtime = runtime();
    let _inside = runtime.enter();
    let client = Client::new([node.plan.address()]).with_retries(Duration::from_secs(60));
    let (key, hour) = ([b'a', 0, 0xff], Duration::from_secs(3600));
    let all = Txn::new()
        .when(key, When::Absent)
        .then(Step::set(key, [0xfe]).with_lifetime(hour))
        .then(Step::append(key, "\n"))
        .then(Step::copy(key, "z"))
        .then(Step::expire(key, None))
        .otherwise(Step::get(key))
        .otherwise(Step::get("z"));
    let [first, second] = [(); 2].map(|()| runtime.block_on(client.txn(&all)).unwrap());
    assert!(first.is_then && !second.is_then);
    let (written, found) = (first.results.unwrap(), second.results.unwrap());
    assert_eq!((written[1].number, written[3].version, found[0].lifetime), (Some(2), found[0].version, None));
    assert!(found[1].value.as_deref() == Some(b"\xfe\n") && found[1].lifetime.unwrap() <= hour, "{found:?}");
    let removal = Txn::new().when_value("z", b"\xfe\n").then(Step::delete("z"));
    assert!(runtime.block_on(client.txn(&removal)).unwrap().is_then && node.has_nothing_at("z"));
}

#[test]
fn ctl_sends_a_file_or_its_input() {
    let folder = Folder::new();
    let node = two_shards(&folder);
    let file = folder.0.join("txn.json");
    let path = file.to_str().unwrap();
    let once = json!({ "if": [{ "key": "a", "exists": false }], "then": [add("a", 5), set("z", "\x1b[2J")], "else": [get("z")] });
    // As an editor on Windows saves it.
    let saved = format!("\u{feff}{once:#}").replace('\n', "\r\n");
    fs::write(&file, saved.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>()).unwrap();
    let out = done(&node, &["txn", path, "--idempotency-key", "7c1f"]);
    assert!(out.starts_with("the transaction is done\nadd a: version ") && out.contains(", value 5\n"), "{out}");
    assert_eq!(done(&node, &["txn", path, "--idempotency-key", "7c1f"]), out);
    let (code, out, _) = ctl(&node, &["txn", path]);
    assert!(code == 1 && out.starts_with("a condition does not hold") && out.ends_with("value \\x1b[2J\n"), "{out}");

    let mut piped = Command::new(env!("CARGO_BIN_EXE_matrixkv"));
    piped.args(["ctl", "--node", &node.plan.address(), "-o", "json", "txn"]);
    let mut child = piped.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    write!(child.stdin.take().unwrap(), "{}", json!({ "then": [get("a")] })).unwrap();
    let output = child.wait_with_output().unwrap();
    assert_eq!(serde_json::from_slice::<Value>(&output.stdout).unwrap()["results"][0]["value"], "5");
    assert!(output.status.success());

    fs::write(&file, "{\n\"than\": []}").unwrap();
    let (code, _, error) = ctl(&node, &["txn", path]);
    assert!(code == 1 && error.contains("unknown field `than`") && error.contains("line 2"), "{error}");
    assert_eq!(ctl(&node, &["txn", path, "--idempotency-key", "a\nb"]).0, 2);
}
