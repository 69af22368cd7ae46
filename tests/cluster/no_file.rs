//! Nodes that start from variables alone, with a list of peers, and variables that override a file.

use std::{fs, net::TcpStream, path::Path, process::Command};

use crate::support::{Folder, Node, Plan, asked, ctl, done, next_host, single, within};

/// A node without a file and without `--addr`.
pub fn plan(folder: &Folder, host: &str, peers: &[String], more: &[&'static str]) -> Plan {
    let plan = Plan::new(&folder.0, host, "", "");
    let variables = [
        format!("MATRIXKV_HOST={host}"),
        format!("MATRIXKV_PEERS={}", peers.join(",")),
        format!("MATRIXKV_DATA={}", plan.data().display()),
        "MATRIXKV_CAPACITY=1GB".into(),
        "MATRIXKV_PROPHET_FOUNDING_WAIT=200ms".into(),
        "MATRIXKV_PORT=tcp://10.0.0.1:8080".into(),
    ];
    let variables = variables.into_iter().map(|variable| &*variable.leak()).chain(more.iter().copied());
    let launcher = ["env"].into_iter().chain(variables).chain(["sh", "-c", "exec \"$0\" --die-with-parent"]);
    Plan { launcher: launcher.collect(), ..plan }
}

pub fn listening(plan: &Plan) -> Node {
    let node = plan.start();
    within("the node listens", || TcpStream::connect(plan.address()).is_ok());
    node
}

/// So many hosts, in the order of a list of peers.
pub fn hosts<const N: usize>() -> [String; N] {
    let mut hosts = [(); N].map(|()| next_host());
    hosts.sort();
    hosts
}

/// Starts a node on each host, and waits until all are ready.
pub fn started<const N: usize>(
    folder: &Folder,
    hosts: &[String; N],
    peers: &[String],
    more: &[&'static str],
) -> [Node; N] {
    let mut nodes = hosts.each_ref().map(|host| plan(folder, host, peers, more).start());
    nodes.iter_mut().for_each(Node::wait_until_ready);
    nodes
}

fn count(node: &Node, path: &str, part: &str) -> usize {
    asked(node, path).to_string().matches(part).count()
}

#[test]
fn peers_found_one_cluster_and_write_once_it_is_replicated() {
    needs_linux!();
    let (folder, mut hosts) = (Folder::new(), [(); 4].map(|()| next_host()));
    hosts.sort();
    let plans = hosts.each_ref().map(|host| plan(&folder, host, &hosts[..3], &[]));
    let (store, second, first) = (listening(&plans[3]), listening(&plans[1]), listening(&plans[0]));
    let cause = format!("{}:8084 does not answer", hosts[2]);
    within("the first names the silent peer", || first.set("k", "v").body.contains(&cause));
    within("so does /ready", || first.request("GET", "/ready", b"").body.contains(&cause));
    assert!(!first.log().contains("a new cluster is founded") && store.set("k", "v").status == 503);

    let mut third = listening(&plans[2]);
    within("a write is acknowledged", || store.writes("k", "v"));
    // A node with a replica sees the third voter before Prophet does, and the others take its word.
    let voters = [&store, &first, &second, &third].map(|node| count(node, "/shards", r#""learner":false"#));
    assert!(voters.iter().any(|voters| *voters >= 3), "{voters:?}");
    assert_eq!(count(&store, "/prophet", r#""voter":true"#), 3);
    third.wait_until_ready();
    assert!(done(&third, &["stores"]).contains(&hosts[3]) && !third.log().contains("MATRIXKV_PORT"));

    // The founder has lost its disk, and no other peer answers.
    let cluster = asked(&third, "/prophet")["cluster-id"].clone();
    let [second, third] = [second, third].map(Node::kill);
    fs::remove_dir_all(first.kill().data()).unwrap();
    let mut first = listening(&plans[0]);
    within("it names the silent peers", || first.get("k").body.contains(&cause));
    let _others = [second.start(), third.start()];
    first.wait_until_ready();
    within("it has the key", || first.reads("k", "v"));
    within("it is in the old cluster", || asked(&first, "/prophet")["cluster-id"] == cluster);
}

/// A cluster has grown from one node, which has kept its first list.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn a_founder_that_lists_only_itself_returns_to_its_cluster() {
    needs_linux!();
    let (folder, hosts) = (Folder::new(), hosts::<3>());
    let [first] = started(&folder, hosts.first_chunk().unwrap(), &hosts[..1], &[]);
    let others: [Node; 2] = started(&folder, hosts.last_chunk().unwrap(), &hosts, &[]);
    within("all vote", || count(&first, "/prophet", r#""voter":true"#) == 3);
    within("each has a replica", || count(&first, "/shards", r#""learner":false"#) >= 3);
    within("it is written", || first.writes("k", "v"));

    // It has lost its disk, and starts before the others.
    let (first, others) = (first.kill(), others.map(Node::kill));
    fs::remove_dir_all(first.data()).unwrap();
    let mut founder = first.start();
    founder.wait_until_ready();
    let _others = others.each_ref().map(Plan::start);
    let log = founder.ends_with(1);
    assert!(log.contains("holds a second cluster") && log.contains("or in `peers`"), "{log}");

    // It starts beside them, and waits long enough for their call.
    fs::remove_dir_all(first.data()).unwrap();
    let mut returned = plan(&folder, &hosts[0], &hosts[..1], &["MATRIXKV_PROPHET_FOUNDING_WAIT=1h"]).start();
    returned.wait_until_ready();
    within("it has the key", || returned.reads("k", "v"));
}

#[test]
fn peers_with_different_lists_found_nothing() {
    needs_linux!();
    let (folder, mut hosts) = (Folder::new(), [(); 3].map(|()| next_host()));
    hosts.sort();
    let first = listening(&plan(&folder, &hosts[0], &hosts[..2], &[]));
    let _second = listening(&plan(&folder, &hosts[1], &hosts[1..], &[]));
    within("the lists are named", || ctl(&first, &["status"]).2.contains("has the peers"));
}

#[test]
fn a_node_serves_and_is_not_ready_during_its_shutdown_delay() {
    needs_linux!();
    let (folder, host) = (Folder::new(), [next_host()]);
    let mut node = plan(&folder, &host[0], &host, &["MATRIXKV_SHUTDOWN_DELAY=1h"]).start();
    node.wait_until_ready();
    node.ask_to_stop();
    within("it is not ready", || node.request("GET", "/ready", b"").body.contains("shutting down"));
    within("it serves", || node.writes("k", "v") && node.request("GET", "/health", b"").status == 200);
    assert!(ctl(&node, &["status"]).1.contains("a shutdown has begun"));
    node.ask_to_stop();
    assert_eq!(node.exit_status(), Some(1));

    let mut node = plan(&folder, &host[0], &host, &["MATRIXKV_SHUTDOWN_DELAY=100ms"]).start();
    node.wait_until_ready();
    node.stop();
}

#[test]
fn status_names_a_folder_that_will_not_last() {
    needs_linux!();
    let (memory, host) = (Folder(format!("/dev/shm/matrixkv-status-{}", std::process::id()).into()), [next_host()]);
    let mut node = plan(&memory, &host[0], &host, &[]).start();
    node.wait_until_ready();
    let notice = format!("NOTICE: the data folder of {} is in memory", host[0]);
    within("status has the notice", || ctl(&node, &["status"]).1.contains(&notice));
}

#[test]
fn the_check_lists_the_source_of_each_value() {
    needs_linux!();
    let (folder, host) = (Folder::new(), next_host());
    let output = Command::new(env!("CARGO_BIN_EXE_matrixkv"))
        .args(["config", "check", "--host", &host])
        .env("MATRIXKV_DATA", folder.0.join("data"))
        .output()
        .unwrap();
    let printed = String::from_utf8(output.stdout).unwrap();
    assert!(output.status.success(), "{printed}");
    for (key, source) in [("host", "--host"), ("dir-data", "MATRIXKV_DATA"), ("addr-raft", "follows from host")] {
        let is_listed = |line: &str| line.starts_with(&format!("{key} = ")) && line.ends_with(&format!("# {source}"));
        assert!(printed.lines().any(is_listed), "{key}: {printed}");
    }
}

/// The warnings of a `config check` that passes, which name both `parts`.
fn warnings(file: &Path, variables: &[(&str, &str)], flags: &[&str], parts: [&str; 2]) -> usize {
    let mut check = Command::new(env!("CARGO_BIN_EXE_matrixkv"));
    let output =
        check.args(["config", "check"]).arg(file).args(flags).envs(variables.iter().copied()).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let is_wanted = |line: &&str| line.starts_with("warning: ") && parts.iter().all(|part| line.contains(part));
    String::from_utf8(output.stderr).unwrap().lines().filter(is_wanted).count()
}

#[test]
fn a_variable_that_hides_a_folder_with_data_wins_with_a_warning() {
    let folder = Folder::new();
    let node = single(&folder, "");
    assert!(node.writes("k", "v"));
    let plan = node.stop();
    let [old, new] = [plan.data(), folder.0.join("other")].map(|path| path.display().to_string());
    let launcher = vec!["env", format!("MATRIXKV_DATA={new}").leak()];
    // At the second start the other folder has data too.
    for _ in 0..2 {
        let mut node = Plan { launcher: launcher.clone(), ..plan.clone() }.start();
        node.wait_until_ready();
        assert!(node.has_nothing_at("k"));
        let names_both = |line: &str| ["WARN", "MATRIXKV_DATA", &old, &new].iter().all(|part| line.contains(part));
        assert!(node.log().lines().any(names_both), "{}", node.log());
        node.stop();
    }

    let file = plan.folder.join("cube.toml");
    assert_eq!(warnings(&file, &[("MATRIXKV_DIR_DATA", &new)], &[], [&old, &new]), 1);
    assert_eq!(warnings(&file, &[], &["--data", &new], [&old, &new]), 1);
    // The flag hides the variable's folder.
    assert_eq!(warnings(&file, &[("MATRIXKV_DATA", &new)], &["--data", &old], [&old, &new]), 1);

    // Nothing is hidden by another name of the same folder, or in a folder without data.
    let link = folder.0.join("link").display().to_string();
    std::os::unix::fs::symlink(&old, &link).unwrap();
    assert_eq!(warnings(&file, &[("MATRIXKV_DATA", &link)], &[], [&old, "MATRIXKV_DATA"]), 0);
    fs::remove_dir_all(&old).unwrap();
    fs::create_dir(&old).unwrap();
    assert_eq!(warnings(&file, &[("MATRIXKV_DATA", &new)], &[], [&old, "MATRIXKV_DATA"]), 0);
}

#[test]
fn a_variable_that_changes_the_identity_in_a_file_gets_a_warning() {
    needs_linux!();
    let (folder, host, other) = (Folder::new(), next_host(), next_host());
    let file = folder.0.join("cube.toml");
    fs::write(&file, Plan::member(&folder.0, &host, "", "").config).unwrap();
    let address = format!("{other}:20001");
    for (variable, value, count) in [
        ("MATRIXKV_PROPHET_NAME", "other", 1),
        ("MATRIXKV_PROPHET_NAME", &host, 0),
        ("MATRIXKV_ADDR_RAFT", &address, 1),
        // The file lacks this key, but the advertised addresses would follow from it.
        ("MATRIXKV_HOST", &other, 1),
        ("MATRIXKV_CAPACITY", "2GB", 0),
    ] {
        assert_eq!(warnings(&file, &[(variable, value)], &[], [variable, value]), count, "{variable}={value}");
    }

    // A file for all nodes leaves the host to each of them.
    fs::write(&file, format!("peers = ['{host}']\ndir-data = {:?}", folder.0.join("data"))).unwrap();
    assert_eq!(warnings(&file, &[], &["--host", &host], ["--host", &host]), 0);
    assert_eq!(warnings(&file, &[], &["--host", &host, "--peers", &other], [&host, &other]), 1);
}
