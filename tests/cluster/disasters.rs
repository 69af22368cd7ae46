//! Every disaster of `docs/disasters.md` happens, and the commands that the page has for it are run as they stand
//! there.

use std::{
    collections::BTreeMap,
    fs,
    path::Path,
    process::{Command, Stdio},
};

use serde_json::json;

use crate::{
    damage,
    members::{moved, three, voters},
    stores::{cluster, keep_replicas_in_place, leader, shard_at, state, store_of, voters as voting_stores},
    support::{Folder, Line, Node, Plan, asked, ctl, done, next_host, signal, single, within},
};

const PAGE: &str = include_str!("../../docs/disasters.md");

/// The commands below that heading. Panics unless there are exactly `KNOWN` of them.
fn commands<const KNOWN: usize>(heading: &str) -> [&'static str; KNOWN] {
    let section = PAGE.split("\n## ").find_map(|section| section.strip_prefix(heading)).expect(heading);
    let blocks = section.split("```").skip(1).step_by(2);
    let lines = blocks.flat_map(str::lines).map(|line| line.split('#').next().unwrap().trim());
    let commands: Vec<_> = lines.filter(|line| !line.is_empty()).collect();
    commands.try_into().unwrap_or_else(|other| panic!("{heading}: the test does not know {other:?}"))
}

/// Runs a command of the page with `value` for its placeholder. Returns its output.
fn run(node: &Node, command: &str, value: &str) -> String {
    let words = command.strip_prefix("matrixkv ").expect(command).split(' ');
    let words = words.map(|word| if matches!(word, "STORE" | "NAME") { value } else { word });
    let mut matrixkv = Command::new(env!("CARGO_BIN_EXE_matrixkv"));
    matrixkv.env("MATRIXKV_NODES", node.plan.address()).args(words).stderr(Stdio::inherit());
    let output = matrixkv.output().unwrap();
    assert!(output.status.success(), "{command}: {}", output.status);
    String::from_utf8(output.stdout).unwrap()
}

/// Whether a line of a table has all of these.
fn has_line(table: &str, cells: &[&str]) -> bool {
    table.lines().any(|line| cells.iter().all(|cell| line.split_whitespace().any(|found| found == *cell)))
}

pub fn copy(from: &Path, to: &Path) {
    fs::create_dir(to).unwrap();
    for file in fs::read_dir(from).unwrap() {
        let file = file.unwrap();
        fs::copy(file.path(), to.join(file.file_name())).unwrap();
    }
}

/// Whether the node's folder holds the address of another one, which it asks when it is started.
pub fn knows(node: &Node, other: &Node) -> bool {
    let address = other.plan.address_at(20002);
    let files = ["store.redb", "store.journal"].map(|name| fs::read(node.plan.data().join(name)).unwrap());
    files.iter().any(|file| file.windows(address.len()).any(|bytes| bytes == address.as_bytes()))
}

/// The copy takes the place of the node's folder.
pub fn restore(plan: &Plan, copy: &Path) {
    fs::remove_dir_all(plan.data()).unwrap();
    fs::rename(copy, plan.data()).unwrap();
}

pub fn start_all(plans: &[Plan]) -> Vec<Node> {
    let mut nodes: Vec<Node> = plans.iter().map(Plan::start).collect();
    nodes.iter_mut().for_each(Node::wait_until_ready);
    nodes
}

#[test]
fn the_page_has_no_disaster_without_a_test() {
    let headings: Vec<_> = PAGE.lines().filter_map(|line| line.strip_prefix("## ")).collect();
    let played = [
        "A disk is full",
        "Data are damaged",
        "A node is lost",
        "A member of Prophet is lost",
        "Shards have lost their majority",
        "Most disks are lost",
        "Keys were deleted by mistake",
        "All disks are lost",
        "A volume is restored from a copy",
        "Addresses have changed",
    ];
    assert_eq!(headings, played);
}

#[test]
fn a_disk_is_full() {
    let [stores, drain] = commands("A disk is full");
    let folder = Folder::new();
    let nodes = cluster(&folder, 4, 3);
    assert!(has_line(&run(&nodes[0], stores, ""), &["store", "free"]));
    let full = leader(&shard_at(&nodes[0], "")).unwrap();
    run(&nodes[0], drain, &full.to_string());
    assert!(!voting_stores(&shard_at(&nodes[0], "")).contains(&full));
    nodes.into_iter().for_each(|node| drop(node.stop()));
}

#[test]
fn data_are_damaged() {
    let [verify, delete_lost] = commands("Data are damaged");
    let folder = Folder::new();
    let node = crate::support::single(&folder, damage::SMALL_JOURNAL);
    damage::fill(&node, 200);
    run(&node, verify, "");
    damage::damage_value(&node, 0);
    assert!(run(&node, delete_lost, "").contains(&damage::key(0)) && node.has_nothing_at(&damage::key(0)));
}

#[test]
fn verify_does_not_call_a_replica_equal_that_it_cannot_reach() {
    let folder = Folder::new();
    let mut nodes = cluster(&folder, 3, 3);
    within("all replicas are compared", || ctl(&nodes[0], &["verify"]).0 == 0);
    nodes.pop().unwrap().kill();
    let (code, output, _) = ctl(&nodes[0], &["verify"]);
    assert!(code == 1 && output.contains("of 0 shards are equal") && output.contains("was not compared"), "{output}");
}

#[test]
#[ignore = "long: run by `.ci/run`"]
fn a_node_is_lost() {
    let [stores, settled, remove] = commands("A node is lost");
    let folder = Folder::new();
    let mut nodes = cluster(&folder, 3, 3);
    within("it is written", || nodes[0].writes("k", "v"));
    done(&nodes[0], &["config", "set", "max-container-down-time", "2s"]);
    let lost = store_of(&nodes[2]).to_string();
    nodes.pop().unwrap().kill();
    within("the page's command shows it", || has_line(&run(&nodes[0], stores, ""), &[&lost, "down"]));

    let mut new = Plan::store(&folder.0, &next_host(), &[&nodes[0].plan.host]).start();
    new.wait_until_ready();
    run(&nodes[0], settled, "");
    assert!(voting_stores(&shard_at(&nodes[0], "")).contains(&store_of(&new)), "the new node has its share");
    run(&nodes[0], remove, &lost);
    assert_eq!(state(&nodes[0], lost.parse().unwrap()), "removed");
    assert!(new.reads("k", "v"));
    new.stop();
    nodes.into_iter().rev().for_each(|node| drop(node.stop()));
}

#[test]
#[ignore = "long: run by `.ci/run`"]
fn a_member_of_prophet_is_lost() {
    let [show, remove] = commands("A member of Prophet is lost");
    let folder = Folder::new();
    let mut nodes = three(&folder);
    let before = voters(&nodes[0]);
    // The first one, whose `join` is empty.
    let lost = nodes.remove(0).kill();
    fs::remove_dir_all(lost.data()).unwrap();
    let mut returned = lost.start();
    returned.wait_until_ready();
    within("it has its old place", || {
        let now = voters(&nodes[0]);
        now.len() == 3 && now[&lost.host] > before[&lost.host]
    });
    within("it reads", || returned.reads("k", "v"));

    let gone = nodes.pop().unwrap().kill().host;
    run(&returned, remove, &gone);
    let members = run(&returned, show, "");
    assert!(has_line(&members, &["leader"]) && !has_line(&members, &[&gone]), "{members}");
    assert!(has_line(&members, &[&lost.host]) && has_line(&members, &[&nodes[0].plan.host]), "{members}");
}

#[test]
#[ignore = "long: run by `.ci/run`"]
fn shards_have_lost_their_majority() {
    let [ask, recover] = commands("Shards have lost their majority");
    let folder = Folder::new();
    let mut nodes = cluster(&folder, 4, 3);
    let key = |n: usize| format!("{n:02}");
    (0..40).for_each(|n| within("it is written", || nodes[n % 4].writes(&key(n), "v")));
    keep_replicas_in_place(&nodes[0]);
    ["10", "20", "30"].iter().for_each(|key| drop(done(&nodes[0], &["split", key])));
    // The first one is the only member of Prophet.
    let held = voting_stores(&shard_at(&nodes[0], ""));
    let lost = nodes.iter().rposition(|node| held.contains(&store_of(node))).unwrap();
    let first = nodes.remove(lost);
    let lost = nodes.iter().skip(1).position(|node| held.contains(&store_of(node))).unwrap() + 1;
    let lost = [first, nodes.remove(lost)];
    let stores = lost.each_ref().map(|node| store_of(node).to_string());
    let ask_for = |node: &Node, command: &str| {
        let command =
            command.strip_prefix("matrixkv ctl ").unwrap().replace("STORE1", &stores[0]).replace("STORE2", &stores[1]);
        ctl(node, &command.split(' ').collect::<Vec<_>>())
    };
    let assert_output = |(code, out, error): (i32, String, String), expected: i32, words: &str| {
        assert!(code == expected && format!("{out}{error}").contains(words), "{code}: {out}{error}");
    };
    assert_output(ask_for(&nodes[0], recover), 1, "drain it if it lives");
    within("it has written down where the others are", || knows(&lost[0], &nodes[0]) && knows(&lost[0], &nodes[1]));
    let [old, empty] = lost;
    let old = old.kill();
    assert_output(ask_for(&nodes[0], recover), 1, "still answers");
    assert!(!done(&nodes[0], &["stores"]).contains("lost"), "the dead store is not given up either");
    let empty = empty.kill();
    assert_output(ask_for(&nodes[0], ask), 1, "go on with the data of one replica");
    assert_output(ask_for(&nodes[0], ask), 1, "those that read or wrote a key ");
    within("they count as silent", || crate::stores::silent(&nodes[0]) == 2);
    assert_output(ask_for(&nodes[0], recover), 0, "every shard can be read and written");
    for n in 0..40 {
        within("it is there", || nodes[n % 2].reads(&key(n), "v"));
    }
    within("it is written", || nodes[1].writes("new", "1"));

    let log = old.start_expecting_failure();
    assert!(log.contains("gave up as lost"), "{log}");
    fs::remove_dir_all(empty.data()).unwrap();
    let mut returned = empty.start();
    returned.wait_until_ready();
    within("every shard has three replicas again", || {
        let all = crate::stores::shards(&nodes[0]);
        all.iter().all(|shard| voting_stores(shard).len() == 3 && voting_stores(shard).contains(&store_of(&returned)))
    });
    assert!(returned.reads("new", "1"));
}

/// A transaction has locked `z`, and has sent its commit to the shard of `a`, whose only store dies.
#[test]
fn a_recovery_names_the_keys_of_healthy_shards_that_may_lose_a_write() {
    let folder = Folder::new();
    let mut nodes = cluster(&folder, 2, 1);
    let (lost, healthy) = (nodes.pop().unwrap(), nodes.pop().unwrap());
    keep_replicas_in_place(&healthy);
    done(&healthy, &["config", "set", "replica-schedule-limit", "0"]);
    done(&healthy, &["split", "m"]);
    for (start, new, old) in [("", &lost, &healthy), ("m", &healthy, &lost)] {
        within("the shard has only this store", || {
            let shard = shard_at(&healthy, start);
            let stores = voting_stores(&shard);
            let (verb, node) = match stores.contains(&store_of(new)) {
                true if stores.len() == 1 => return true,
                true => ("remove-replica", old),
                false => ("add-replica", new),
            };
            ctl(&healthy, &[verb, &crate::stores::id(&shard).to_string(), &node.plan.host]);
            false
        });
    }
    assert_eq!(healthy.request("PUT", "/kv/unrelated?ttl=1h", b"old").status, 200);

    let set = |key| json!({ "op": "set", "key": key, "value": "new" });
    let body = json!({ "then": [set("a"), set("z")] }).to_string();
    let request = format!("POST /txn HTTP/1.1\r\nhost: x\r\ncontent-length: {}\r\n\r\n{body}", body.len());
    let mut client = None;
    // The node sends no commit if it has noticed the pause by then, and releases `z`.
    within("the commit is sent to the paused store", || {
        signal("-CONT", lost.pid());
        within("both shards serve", || healthy.writes("z", "old") && healthy.writes("a", "old"));
        signal("-STOP", lost.pid());
        client.insert(Line::open(&healthy.plan.address())).send(request.as_bytes());
        asked(&healthy, &format!("/recovery?lost={}", lost.plan.host))["locked-keys"] == json!(["z"])
    });
    let name = lost.kill().host;

    let names_z = |output: &str, verb: &str| {
        let heading = format!("1 keys of shards with a majority {verb} an acknowledged write");
        output.lines().skip_while(|line| !line.starts_with(&heading)).nth(1) == Some("  z")
    };
    let preview = ctl(&healthy, &["recover", &name]).1;
    assert!(names_z(&preview, "may lose") && preview.contains("Idempotency-Key"), "{preview}");
    let result = done(&healthy, &["recover", &name, "--yes"]);
    assert!(names_z(&result, "may have lost"), "{result}");
    within("the key is released with its old value", || healthy.reads("z", "old"));
}

/// As on the page; two of three members of Prophet are lost with the shard's replicas.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn prophet_has_lost_its_majority_too() {
    let [ask, recover] = commands("Shards have lost their majority");
    let folder = Folder::new();
    let mut nodes = three(&folder);
    within("it is written", || nodes[0].writes("k", "w"));
    let lost = nodes.split_off(1);
    let names: Vec<String> = lost.iter().map(|node| node.plan.host.clone()).collect();
    within("it has written down where the first one is", || knows(&lost[1], &nodes[0]));
    let lost: Vec<Plan> = lost.into_iter().map(Node::kill).collect();
    within("they count as silent", || crate::stores::silent(&nodes[0]) == 2);
    let run = |command: &str| {
        let command =
            command.strip_prefix("matrixkv ctl ").unwrap().replace("STORE1", &names[0]).replace("STORE2", &names[1]);
        ctl(&nodes[0], &command.split(' ').collect::<Vec<_>>())
    };
    let (code, out, error) = run(ask);
    assert!(code == 1 && out.contains("Prophet goes on with one member"), "{out}{error}");
    let (code, out, error) = run(recover);
    assert!(code == 0 && out.contains("every shard can be read and written"), "{out}{error}");
    within("it is there", || nodes[0].reads("k", "w"));
    within("it is written", || nodes[0].writes("k", "x"));

    let log = lost[1].start_expecting_failure();
    assert!(log.contains("gave up as lost"), "{log}");
    let returned: Vec<Node> = lost
        .iter()
        .map(|plan| {
            fs::remove_dir_all(plan.data()).unwrap();
            plan.start()
        })
        .collect();
    within("Prophet has three members again", || voters(&nodes[0]).len() == 3);
    within("the shard has three replicas again", || voting_stores(&shard_at(&nodes[0], "")).len() == 3);
    assert!(returned[1].reads("k", "x"));
}

/// All files of a folder with what they hold.
fn files(folder: &Path) -> BTreeMap<std::ffi::OsString, Vec<u8>> {
    let files = fs::read_dir(folder).unwrap().map(|file| file.unwrap());
    files.map(|file| (file.file_name(), fs::read(file.path()).unwrap())).collect()
}

#[test]
fn most_disks_are_lost() {
    needs_linux!();
    let [inspect, load] = commands("Most disks are lost");
    let folder = Folder::new();
    let mut nodes = cluster(&folder, 4, 3);
    let pair = |n| (format!("#key\t{n}"), format!("a\nb\\n \u{e9} {n}"));
    let request = |(key, value)| serde_json::json!({ "key": key, "value": value }).to_string();
    let write = |n| nodes[0].request("POST", "/set", request(pair(n)).as_bytes()).status == 200;
    (0..200).for_each(|n| within("it is written", || write(n)));
    let held = voting_stores(&shard_at(&nodes[0], ""));
    let left = nodes.iter().position(|node| held.contains(&store_of(node))).unwrap();
    let left = nodes.remove(left).kill();
    nodes.into_iter().for_each(|node| fs::remove_dir_all(node.kill().data()).unwrap());

    let before = files(&left.data());
    let new = single(&folder, "");
    let shell = |command: &str| {
        let rows = folder.0.join("rows").display().to_string();
        let command = command.replace("DIR", &left.data().display().to_string()).replace("ROWS", &rows);
        let command = command.replace("matrixkv ", concat!(env!("CARGO_BIN_EXE_matrixkv"), " "));
        let mut shell = Command::new("sh");
        assert!(shell.args(["-c", &command]).env("MATRIXKV_NODES", new.plan.address()).status().unwrap().success());
    };
    shell(inspect);
    assert!(files(&left.data()) == before, "the folder was changed");
    shell(load);
    // The last write may stand only in the log.
    for n in 0..199 {
        let (key, value) = pair(n);
        let found: serde_json::Value =
            serde_json::from_str(&new.get(&key.replace('#', "%23").replace('\t', "%09")).body).unwrap();
        assert_eq!(found["value"], value, "{n}");
    }
    new.stop();
}

#[test]
fn keys_were_deleted_by_mistake() {
    let [count, restore] = commands("Keys were deleted by mistake");
    let folder = Folder::new();
    let (node, copy) = (single(&folder, ""), folder.0.join("copy").display().to_string());
    ["a/1", "b/1"].iter().for_each(|key| within("it is written", || node.writes(key, "old")));
    done(&node, &["backup", &copy]);
    done(&node, &["delete", "a/1"]);
    within("it is written", || node.writes("b/1", "new"));
    let run = |command: &str| run(&node, &command.replace("DIR", &copy).replace("PREFIX", "a/"), "");
    run(count);
    assert!(node.has_nothing_at("a/1"));
    run(restore);
    assert!(node.reads("a/1", "old") && node.reads("b/1", "new"));
}

#[test]
fn all_disks_are_lost() {
    let [restore, latest] = commands("All disks are lost");
    let backup = "matrixkv ctl backup DIR";
    assert!(include_str!("../../docs/backups.md").lines().any(|line| line == backup));
    let folder = Folder::new();
    let nodes = cluster(&folder, 3, 3);
    let pair = |n| (format!("{n:03}\t#\\"), format!("a\nb {}", "\u{e9}".repeat(n)));
    for n in 0..300 {
        let (key, value) = pair(n);
        let body = serde_json::json!({ "key": key, "value": value }).to_string();
        within("it is written", || nodes[n % 3].request("POST", "/set", body.as_bytes()).status == 200);
    }
    ["100", "200\t#\\"].iter().for_each(|key| drop(done(&nodes[0], &["split", key])));
    // JSON cannot carry this one.
    within("it is written", || nodes[0].request("PUT", "/kv/000%09%23%5C%FF", b"\xff").status == 200);

    let copy = folder.0.join("copy");
    let ask = |node: &Node, command: &str, more: &[&str]| {
        let command = command.strip_prefix("matrixkv ctl ").unwrap().replace("DIR", copy.to_str().unwrap());
        ctl(node, &command.split(' ').chain(more.iter().copied()).collect::<Vec<_>>())
    };
    let assert_output = |(code, out, error): (i32, String, String), expected: i32, words: &str| {
        assert!(code == expected && format!("{out}{error}").contains(words), "{code}: {out}{error}");
    };
    assert_output(ask(&nodes[1], backup, &["--rate", "1"]), 0, "301 keys of 3 shards");
    assert_output(ask(&nodes[1], backup, &[]), 1, "complete backup already");
    // As if it had ended early.
    fs::rename(copy.join("000003.rows"), copy.join("unfinished")).unwrap();
    assert_output(ask(&nodes[1], restore, &[]), 1, "is not complete");
    assert_output(ask(&nodes[2], backup, &[]), 0, "301 keys of 3 shards");
    assert_output(ask(&nodes[2], restore, &[]), 1, "has keys");
    nodes.into_iter().for_each(|node| fs::remove_dir_all(node.kill().data()).unwrap());

    let new = single(&folder, "");
    // `backup_points.rs` restores a continuous backup.
    assert_output(ask(&new, latest, &[]), 1, "has no points");
    assert_output(ask(&new, restore, &[]), 0, "301 of 301 keys");
    for n in 0..300 {
        let (key, value) = pair(n);
        let found = asked(&new, &format!("/get?key={}", key.replace('#', "%23").replace('\t', "%09")));
        assert_eq!(found["value"], value, "{n}");
    }
    let found = asked(&new, "/scan?start=000%09%23%5C%5C&limit=1");
    assert_eq!(
        (&found["rows"][0]["key-base64"], &found["rows"][0]["value-base64"]),
        (&"MDAwCSNc/w==".into(), &"/w==".into())
    );
    assert!(new.writes("new", "1"));
    assert_output(ask(&new, restore, &["--overwrite"]), 0, "301 of 301 keys");
    assert!(new.reads("new", "1"));
    let damaged = fs::read_to_string(copy.join("000002.rows")).unwrap().replace("a\\nb", "a\\nc");
    fs::write(copy.join("000002.rows"), damaged).unwrap();
    assert_output(ask(&new, restore, &["--overwrite"]), 1, "000002.rows is damaged");
    new.stop();
}

#[test]
#[ignore = "long: run by `.ci/run`"]
fn a_volume_is_restored_from_a_copy() {
    let [] = commands("A volume is restored from a copy");
    let folder = Folder::new();
    let nodes = three(&folder);
    within("the last one has written down where the others are", || {
        nodes[..2].iter().all(|node| knows(&nodes[2], node))
    });
    let plans: Vec<Plan> = nodes.into_iter().map(Node::stop).collect();
    let copies: Vec<_> = plans.iter().map(|plan| plan.folder.join("copy")).collect();
    plans.iter().zip(&copies).for_each(|(plan, to)| copy(&plan.data(), to));
    let mut nodes = start_all(&plans);
    within("the copies lack it", || nodes[0].writes("k", "later"));

    let plan = nodes.pop().unwrap().stop();
    let aside = plan.folder.join("aside");
    copy(&copies[2], &aside);
    restore(&plan, &aside);
    for _ in 0..2 {
        let log = plan.start_expecting_failure();
        assert!(log.contains("is an old copy"), "{log}");
    }
    fs::remove_dir_all(plan.data()).unwrap();
    let mut returned = plan.start();
    returned.wait_until_ready();
    assert!(returned.reads("k", "later"));
    nodes.push(returned);

    // The whole cluster, from copies that were made while all nodes were stopped.
    nodes.into_iter().for_each(|node| drop(node.kill()));
    plans.iter().zip(&copies).for_each(|(plan, copy)| restore(plan, copy));
    let nodes = start_all(&plans);
    assert!(nodes.iter().all(|node| node.reads("k", "v")));
    nodes.into_iter().for_each(|node| drop(node.stop()));
}

/// One by one; `members::all_members_move_at_once` has the other way.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn addresses_have_changed() {
    let [] = commands("Addresses have changed");
    let folder = Folder::new();
    let mut nodes = three(&folder);
    let mut hosts = Vec::new();
    for _ in 0..3 {
        let plan = nodes.remove(0).stop();
        hosts.push((plan.host.clone(), next_host()));
        let mut node = moved(plan, &hosts).start();
        node.wait_until_ready();
        within("the others have it back", || voters(&node).len() == 3 && node.writes("k", &node.plan.host));
        nodes.push(node);
    }
    let last = nodes[2].plan.host.clone();
    assert!(nodes.iter().all(|node| node.reads("k", &last)));
    nodes.into_iter().for_each(|node| drop(node.stop()));
}
