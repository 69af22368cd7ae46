//! Each mistake of a first start names itself.

use std::{fs, process::Command};

use crate::{
    no_file::{hosts, listening, plan, started},
    support::{Folder, Node, Plan, asked, ctl, done, next_host, within},
};

fn is_ready(node: &Node) -> bool {
    node.request("GET", "/ready", b"").status == 200
}

/// Waits until the log, `/ready` and the status all have these `words`.
fn says(node: &Node, words: &str) {
    within("/ready names it", || node.request("GET", "/ready?verbose", b"").body.contains(words));
    within("the log names it", || node.log().contains(words));
    within("the status names it", || format!("{:?}", ctl(node, &["status"])).contains(words));
}

/// The output of a `config check` that passes.
fn check(folder: &Folder, arguments: &[&str]) -> String {
    let mut command = Command::new(env!("CARGO_BIN_EXE_matrixkv"));
    let output = command
        .args(["config", "check"])
        .args(arguments)
        .env("MATRIXKV_DATA", "data")
        .current_dir(&folder.0)
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

#[test]
fn a_stray_node_is_not_ready_and_disables_no_other() {
    needs_linux!();
    let (folder, hosts) = (Folder::new(), hosts::<3>());
    let (pair, stray) = (hosts.first_chunk::<2>().unwrap(), hosts.last_chunk::<1>().unwrap());
    let [alone] = started(&folder, stray, stray, &[]);
    assert!(alone.writes("k", "stray"));
    let nodes = started(&folder, pair, pair, &[]).into_iter().chain([alone]);
    nodes.for_each(|node| drop(node.stop()));
    let [first, second, alone] = hosts.each_ref().map(|host| listening(&plan(&folder, host, &hosts, &[])));
    says(&alone, &format!("another cluster than this node, and have other data: {}, {}", hosts[0], hosts[1]));
    says(&first, &format!("another cluster than this node, and have other data: {}", hosts[2]));
    within("the others are ready", || is_ready(&first) && is_ready(&second));
    assert!(!is_ready(&alone));

    // The remedy.
    let backup = folder.0.join("backup").display().to_string();
    done(&alone, &["backup", &backup]);
    let plan = alone.stop();
    fs::rename(plan.data(), plan.folder.join("old")).unwrap();
    let mut joined = plan.start();
    joined.wait_until_ready();
    done(&first, &["restore", &backup, "--overwrite"]);
    assert!(joined.reads("k", "stray"));
    within("the cluster is healthy", || ctl(&first, &["status"]).0 == 0);
}

#[test]
fn a_member_that_the_list_has_lost_runs_until_it_is_removed() {
    needs_linux!();
    let (folder, hosts) = (Folder::new(), hosts::<4>());
    let [first, _second, _third, last] = started(&folder, &hosts, &hosts, &[]);
    let voters = || asked(&first, "/prophet").to_string().matches(r#""voter":true"#).count();
    within("all vote", || voters() == 4);
    let data = last.stop().data().display().to_string();
    let remedy = format!("matrixkv ctl prophet remove {}", hosts[3]);
    assert!(
        check(&folder, &["--host", &hosts[3], "--peers", &hosts[..3].join(","), "--data", &data]).contains(&remedy)
    );
    let [last] = started(&folder, hosts.last_chunk().unwrap(), &hosts[..3], &[]);
    within("it is named", || ctl(&first, &["status"]).1.contains(&remedy) && last.log().contains(&remedy));
    assert!(last.request("GET", "/ready?verbose", b"").body.contains(&remedy));
    done(&first, &["prophet", "remove", &hosts[3]]);
    within("the notice goes", || !ctl(&first, &["status"]).1.contains(&remedy));
    last.stop().start().wait_until_ready();
    assert_eq!(voters(), 3);
}

#[test]
fn a_founder_that_loses_its_folder_before_the_first_write_is_named() {
    needs_linux!();
    let (folder, hosts) = (Folder::new(), hosts::<3>());
    // The first shard gets no second replica.
    let plans = hosts
        .each_ref()
        .map(|host| plan(&folder, host, &hosts, &["MATRIXKV_PROPHET_SCHEDULE_REPLICA_SCHEDULE_LIMIT=0"]));
    let [first, second, _third] = plans.each_ref().map(listening);
    within("it waits for replicas", || second.request("GET", "/ready", b"").body.contains("1 of 3 replicas"));
    fs::remove_dir_all(first.kill().data()).unwrap();
    let first = listening(&plans[0]);
    for node in [&first, &second] {
        says(node, &format!("{} has founded this cluster, and lost its data folder", hosts[0]));
    }
}

#[test]
fn another_peer_that_loses_its_folder_before_the_first_write_is_named() {
    needs_linux!();
    let (folder, hosts) = (Folder::new(), hosts::<2>());
    // The cluster stays where each founding passes: Prophet has two voters, and needs both.
    let plans = hosts
        .each_ref()
        .map(|host| plan(&folder, host, &hosts, &["MATRIXKV_PROPHET_SCHEDULE_REPLICA_SCHEDULE_LIMIT=0"]));
    let [first, second] = plans.each_ref().map(listening);
    within("it waits for replicas", || first.request("GET", "/ready", b"").body.contains("1 of 2 replicas"));
    fs::remove_dir_all(second.kill().data()).unwrap();
    let nodes = [first, listening(&plans[1])];
    for node in &nodes {
        says(node, &format!("{} has joined this cluster, and lost its data folder", hosts[1]));
    }

    // The remedy.
    for plan in nodes.map(Node::kill) {
        fs::rename(plan.data(), plan.folder.join("old")).unwrap();
    }
    assert!(started(&folder, &hosts, &hosts, &[])[1].writes("k", "v"));
}

#[test]
fn a_node_that_is_not_in_its_list_says_so() {
    needs_linux!();
    let (folder, hosts) = (Folder::new(), hosts::<2>());
    let node = listening(&plan(&folder, &hosts[0], &hosts[1..], &[]));
    let words = format!("its host {} is not among the peers", hosts[0]);
    within("/ready names it", || node.request("GET", "/ready", b"").body.contains(&words));
    assert!(ctl(&node, &["status"]).2.contains(&words));
    let warning = check(&folder, &["--host", "127.0.0.1", "--peers", "localhost"]);
    assert!(warning.contains("set host to localhost"), "{warning}");
}

#[test]
fn the_check_names_a_host_that_only_this_machine_reaches() {
    needs_linux!();
    let folder = Folder::new();
    // A check calls no peer.
    let warning = check(&folder, &["--host", "localhost", "--peers", "localhost,192.0.2.1"]);
    assert!(warning.contains("localhost resolves to the loopback address"), "{warning}");
    assert!(!check(&folder, &["--host", "localhost", "--peers", "localhost,127.0.0.2"]).contains("loopback address"));
    fs::write(
        folder.0.join("bound.toml"),
        "host = 'localhost'\npeers = ['localhost', '192.0.2.1']\nbind = '192.0.2.2'\nsecurity.trusted-networks = ['192.0.2.0/24']",
    )
    .unwrap();
    let warning = check(&folder, &["bound.toml"]);
    assert!(warning.contains("so it cannot reach itself"), "{warning}");
}

#[test]
fn a_file_without_a_role_gives_one_node_that_is_healthy() {
    let (folder, host) = (Folder::new(), next_host());
    let plan = Plan::new(&folder.0, &host, "", "");
    fs::write(folder.0.join("cube.toml"), "[redis]\naddr = '127.0.0.1:7000'").unwrap();
    assert!(check(&folder, &["cube.toml"]).contains("prophet-node = true"));

    // Its own ports keep this node apart from those of other tests.
    let port = |offset: u32| 21000 + std::process::id() % 1000 * 5 + offset;
    let config = format!(
        "host = '127.0.0.1'\ndir-data = {:?}\naddr-raft = '127.0.0.1:{}'\naddr-client = '127.0.0.1:{}'\n\
         redis.addr = '{host}:6379'\n[prophet]\nfounding-wait = '0s'\nrpc-addr = '127.0.0.1:{}'\n\
         embed-etcd = {{ client-urls = 'http://127.0.0.1:{}', peer-urls = 'http://127.0.0.1:{}' }}",
        plan.data(),
        port(0),
        port(1),
        port(2),
        port(3),
        port(4)
    );
    let mut node = Plan { config, ..plan }.start();
    node.wait_until_ready();
    within("it is healthy", || ctl(&node, &["status"]).0 == 0);
    assert!(done(&node, &["status"]).contains("NOTICE: this cluster is a single node"));
}
