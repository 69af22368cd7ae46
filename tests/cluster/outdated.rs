//! Nodes with outdated knowledge: the only member of Prophet that is left was away before the disaster, or a node's
//! route leads to a frozen one.

use serde_json::Value;

use crate::{
    members::{three_with_heartbeats, voters as members},
    stores::{id, shard_at, shards, store_of, voters},
    support::{Folder, Line, Node, Plan, asked, ctl, done, next_host, signal, within},
    users::TRUSTED,
};

const HEARTBEATS: &str =
    "replication.store-heartbeat-duration = \"500ms\"\nreplication.shard-heartbeat-duration = \"200ms\"\n";

/// Three members of Prophet, with the key `k`.
fn three(folder: &Folder) -> [Node; 3] {
    three_with_heartbeats(folder, HEARTBEATS).try_into().unwrap_or_else(|_| unreachable!("there are three"))
}

/// A node that is only a store.
fn add_store(folder: &Folder, member: &Node) -> Node {
    let plan = Plan::store(&folder.0, &next_host(), &[&member.plan.host]);
    let mut node = Plan { config: format!("{HEARTBEATS}{}", plan.config), ..plan }.start();
    node.wait_until_ready();
    node
}

/// Repeats a command until it succeeds: Prophet may be electing a leader. Returns its output.
fn insist(node: &Node, arguments: &[&str]) -> String {
    let mut output = None;
    within(&arguments.join(" "), || {
        output = Some(ctl(node, arguments)).filter(|(code, ..)| *code == 0);
        output.is_some()
    });
    output.unwrap().1
}

/// Prophet moves no replica by itself, so the test decides where they are.
fn stop_moves(node: &Node) {
    for limit in ["resource-schedule-limit", "replica-schedule-limit"] {
        insist(node, &["config", "set", limit, "0"]);
    }
}

/// Kills the member once it has all that happened so far: every node knows requests with an id, and the node's own
/// replica has `k`.
fn send_away(node: Node) -> Plan {
    within("the cluster has its version", || {
        let mut line = Line::open(&node.plan.address());
        line.send(b"DELETE /kv/none HTTP/1.1\r\nhost: x\r\nidempotency-key: 1\r\n\r\n");
        line.answer().status == 200
    });
    within("it has the key, and knows the members", || node.reads("k", "v") && members(&node).len() == 3);
    node.kill()
}

/// The `lost` members die, and the one that was `away` starts. Returns it, and the names of the lost ones.
fn disaster(lost: [Node; 2], away: &Plan) -> (Node, [String; 2]) {
    let lost = lost.map(|node| node.kill().host);
    let survivor = away.start();
    within("it answers", || std::net::TcpStream::connect(away.address()).is_ok());
    within("its store runs", || store_of(&survivor) != 0);
    (survivor, lost)
}

#[test]
#[ignore = "long: run by `.ci/run`"]
fn a_recovery_spares_a_shard_that_the_last_member_never_knew() {
    let folder = Folder::new();
    let [first, second, away] = three(&folder);
    stop_moves(&first);
    let stores = [add_store(&folder, &first), add_store(&folder, &first)];
    within("it is written", || away.writes("z", "old") && away.reads("z", "old"));
    let away = send_away(away);

    insist(&first, &["split", "m"]);
    let right = id(&shard_at(&first, "m")).to_string();
    for (new, old) in stores.iter().zip([&away, &second.plan]) {
        insist(&first, &["add-replica", &right, &new.plan.host]);
        insist(&first, &["remove-replica", &right, &old.host]);
    }
    within("they are written", || stores[0].writes("z", "new") && stores[0].writes("y", "new"));
    let (survivor, lost) = disaster([first, second], &away);
    within("the right half is served", || stores[0].reads("z", "new"));

    // As the manual asks. The node's connection to the survivor may still be waiting for its next attempt.
    within("the preview lists every surviving node", || {
        let preview = ctl(&stores[0], &["recover", &lost[0], &lost[1]]).1;
        preview.lines().any(|line| line.starts_with("the nodes that are left") && line.contains(&away.host))
    });
    let out = done(&stores[0], &["recover", &lost[0], &lost[1], "--yes"]);
    within("the left half is back", || survivor.reads("k", "v"));
    let ranges: Vec<_> = shards(&survivor).iter().map(|shard| shard["range"].clone()).collect();
    let bounds: Vec<_> = ranges.iter().map(|range| [&range["start"], &range["end"]]).collect();
    assert_eq!(bounds, [["", "m"], ["m", ""]], "each key has one shard");
    for node in stores.iter().chain([&survivor]) {
        within("no acknowledged write is lost", || node.reads("z", "new") && node.reads("y", "new"));
    }
    assert!(out.contains("1 shards keep a majority") && out.contains("1 shards go on with the data"), "{out}");
}

#[test]
#[ignore = "long: run by `.ci/run`"]
fn a_recovery_uses_a_store_that_the_last_member_never_knew() {
    let folder = Folder::new();
    let [first, second, away] = three(&folder);
    insist(&first, &["config", "set", "max-container-down-time", "2s"]);
    let away = send_away(away);
    let mut new = add_store(&folder, &first);
    within("Prophet has made the third replica there", || {
        let local = asked(&new, "/shards?local=true");
        local["shards"].get(0).is_some_and(|shard| voters(shard).len() == 3 && voters(shard).contains(&store_of(&new)))
    });
    // With a second write the first one is committed in its log.
    within("it is written", || new.writes("k", "new") && new.writes("later", "1") && new.reads("later", "1"));

    let (survivor, lost) = disaster([first, second], &away);
    insist(&survivor, &["recover", &lost[0], &lost[1], "--yes"]);
    within("the key is served", || survivor.get("k").status == 200);
    assert!(survivor.get("k").body.contains("\"new\""), "{:?}", survivor.get("k"));
    assert!(new.is_running(), "{}", new.log());
    within("the new store serves", || new.writes("k", "newer"));
    new.stop();
}

#[test]
#[ignore = "long: run by `.ci/run`"]
fn a_recovery_keeps_users_that_the_last_member_never_knew() {
    let folder = Folder::new();
    let nodes = three_with_heartbeats(&folder, &format!("{HEARTBEATS}{TRUSTED}"));
    let [first, second, away] = nodes.try_into().unwrap_or_else(|_| unreachable!("there are three"));
    stop_moves(&first);
    let store = add_store(&folder, &first);
    let away = send_away(away);
    let added = done(&store, &["-o", "json", "user", "add", "root", "--role", "admin"]);
    let token = serde_json::from_str::<Value>(&added).unwrap()["token"].as_str().unwrap().to_owned();
    assert_eq!(store.get("k").status, 401);

    let (survivor, lost) = disaster([first, second], &away);
    let as_root = |arguments: &[&str]| insist(&store, &[&["--token", &token], arguments].concat());
    as_root(&["recover", &lost[0], &lost[1], "--yes"]);
    assert!(as_root(&["user", "list"]).contains("root"), "Prophet has lost the user");
    within("the last member refuses strangers too", || survivor.get("k").status == 401);
    assert_eq!(store.get("k").status, 401);
    assert!(as_root(&["get", "k"]).contains('v'));
}

/// The other nodes know the shard with its first replica only. They get no read, which would refresh their routes.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn writes_find_a_way_past_a_frozen_node() {
    let folder = Folder::new();
    let host = next_host();
    let start = |plan: Plan| {
        let mut node = Plan { config: plan.config + "\n[prophet.replication]\nmax-replicas = 1\n", ..plan }.start();
        node.wait_until_ready();
        node
    };
    let first = start(Plan::member(&folder.0, &host, "", ""));
    let member = || Plan::member(&folder.0, &next_host(), &format!("http://{host}:2380"), "");
    let others = [member(), member(), Plan::store(&folder.0, &next_host(), &[&host])].map(start);
    within("all members vote", || members(&first).len() == 3);
    others.iter().for_each(|node| within("it has the first route", || node.writes("k", "v")));
    insist(&first, &["config", "set", "max-replicas", "3"]);
    within("the shard has three voters", || voters(&shard_at(&first, "")).len() == 3);

    signal("-STOP", first.pid());
    std::thread::scope(|scope| {
        for node in &others {
            scope.spawn(|| within("a node that runs takes a write", || node.writes("k", "w")));
        }
    });
}
