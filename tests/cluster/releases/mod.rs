//! Today's build serves the requests, commands, configurations and programs that the manual of the last release shows,
//! and opens the data of every release. The files are in `tests/releases/` and `tests/stored/`.

#[path = "../../releases/39e3a0cc/client.rs"]
mod client;
mod session;
#[path = "../../releases/39e3a0cc/tokens.rs"]
mod tokens;
#[path = "../../support/transcript.rs"]
mod transcript;

use std::{
    env, fs,
    io::Read,
    path::{Path, PathBuf},
    process::Command,
};

use matrixkv::env::{
    Channel, Identity,
    link::{Hello, put_hello},
};
use matrixkv_base::types::{Incarnation, NodeToken};
use matrixkv_client::row_format::escape;
use matrixkv_etcd::rows::RowKeyBuilder;

use self::session::{replay, runtime};
use crate::{
    backup_history::history_in_cluster,
    etcd::{Client, everything},
    keyspaces::with_etcd,
    machine::free_port,
    support::{Folder, Line, Node, PATIENCE, Plan, ctl, done, next_host, single, within},
    watch_http::bearer,
};

const RELEASE: &str = "39e3a0cc";

/// The releases 0.1.1 to 0.1.7 send this number in their hello, and refuse any other.
const RELEASED_PROTOCOL: u32 = 0x100 | matrixkv_base::wire::ENCODING_VERSION as u32;

fn file(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/releases").join(name)
}

/// A file of the data that a release has stored.
fn stored(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/stored").join(name)
}

/// What runs in place of this build: a release that is recorded, or `REPLAY_WITH`, whose answers are compared.
fn other_program() -> Option<String> {
    transcript::recorded_program().or(env::var("REPLAY_WITH").ok())
}

fn program() -> String {
    other_program().unwrap_or(env!("CARGO_BIN_EXE_matrixkv").into())
}

fn start(mut plan: Plan) -> Node {
    if let Some(program) = other_program() {
        // The first argument is this build.
        plan.launcher = vec!["sh", "-c", r#"shift && exec "$0" "$@""#, program.leak()];
    }
    plan.start()
}

/// The first node of the release's tutorial, with an address and a data directory of its own. It still binds `0.0.0.0`.
fn first_node(folder: &Folder) -> Plan {
    let plan = Plan::new(&folder.0, &next_host(), "", "");
    let config = fs::read_to_string(file(RELEASE).join("configurations/node0.toml")).unwrap();
    let config = config
        .replace("node0:", &format!("{}:", plan.host))
        .replace("/data/matrixkv", plan.data().to_str().unwrap())
        .replace("[prophet]\n", "[prophet]\nfounding-wait = \"200ms\"\n");
    Plan { config: format!("capacity = \"1GB\"\n{config}"), ..plan }
}

/// Replays a transcript of the release's folder `server` on a new node, and returns that node. Commands run in a copy
/// of the release's files.
fn serve(transcript: &str, folder: &Folder) -> Node {
    let plan = first_node(folder);
    let config = format!("etcd.addr = \"0.0.0.0:2479\"\n{}", plan.config).replace("0.0.0.0", &plan.host);
    let mut nodes = [start(Plan { config, ..plan })];
    assert!(Command::new("cp").arg("-R").arg(file(RELEASE)).arg(&folder.0).status().unwrap().success());
    nodes[0].wait_until_ready();
    replay(&file(RELEASE).join("server").join(transcript), &nodes, &folder.0.join(RELEASE));
    let [node] = nodes;
    node
}

#[test]
fn documented_reads_writes_and_watches_work() {
    let folder = Folder::new();
    let node = serve("keys.txt", &folder);
    tokens::main(&node.plan.address(), &program());
}

#[test]
fn documented_transactions_and_locks_work() {
    needs_linux!();
    serve("transactions.txt", &Folder::new());
}

#[test]
fn documented_redis_commands_work() {
    serve("redis.txt", &Folder::new());
}

#[test]
fn documented_etcd_calls_work() {
    needs_linux!();
    serve("etcd.txt", &Folder::new());
}

#[test]
fn documented_backups_work() {
    serve("backups.txt", &Folder::new());
}

#[test]
fn documented_administration_works() {
    serve("administration.txt", &Folder::new());
}

#[test]
fn documented_users_and_a_program_with_a_token_work() {
    let folder = Folder::new();
    let node = serve("users.txt", &folder);
    let address = format!("token-of-root@{}", node.plan.address());
    // A watch that misses an event would wait for ever.
    runtime().block_on(async { tokio::time::timeout(PATIENCE, client::main(&address)).await.unwrap() });
}

#[test]
fn documented_configuration_api_works() {
    client::configuration(&file(RELEASE).join("configurations"));
}

#[test]
fn documented_configuration_binds_all_interfaces() {
    needs_linux!();
    let folder = Folder::new();
    let mut plan = first_node(&folder);
    // The nodes of other tests have the usual ports, each on its own address.
    for port in [6379, 8081, 8082, 8083, 8084, 8085] {
        let free = free_port();
        plan.config = plan.config.replace(&format!(":{port}\""), &format!(":{free}\""));
    }
    // Changed in 0.2.0: outside the image, a node without credentials exits unless it has this key.
    plan.config += "\n[security]\ntrusted-networks = [\"127.0.0.0/8\"]\n";
    let mut node = start(plan);
    node.wait_until_ready();
    assert!(node.writes("k", "v") && node.reads("k", "v"));
}

fn unpack(archive: &str, folder: &Folder) {
    assert!(Command::new("tar").arg("-xzf").arg(stored(archive)).arg("-C").arg(&folder.0).status().unwrap().success());
}

/// The addresses of a cluster are in its data, so two runs on one machine take turns.
fn take_turn(cluster: &str) -> fs::File {
    let lock = fs::File::create(env::temp_dir().join(format!("matrixkv-{cluster}.lock"))).unwrap();
    lock.lock().unwrap();
    lock
}

/// A node in the unpacked `killed.tar.gz` of the folder `data`, whose number is a part of its address.
fn killed_node(data: &str, folder: &Folder, number: u8) -> Plan {
    let network = data.trim_start_matches(char::is_alphabetic);
    let plan = Plan::new(&folder.0, &format!("127.{network}.9.{number}"), "", "");
    let config = fs::read_to_string(plan.folder.join("cube.toml")).unwrap();
    Plan { config: config.replace("\"data\"", &format!("{:?}", plan.data())), ..plan }
}

/// Starts the three nodes of that archive.
fn start_killed_cluster(data: &str, folder: &Folder) -> [Node; 3] {
    unpack(&format!("{data}/killed.tar.gz"), folder);
    let mut nodes = [1, 2, 3].map(|number| start(killed_node(data, folder, number)));
    nodes.iter_mut().for_each(Node::wait_until_ready);
    nodes
}

/// Replays the folder's `killed.txt` on those nodes.
fn open_killed_cluster(data: &str) {
    let _turn = take_turn(data);
    let folder = Folder::new();
    let nodes = start_killed_cluster(data, &folder);
    replay(&stored(&format!("{data}/killed.txt")), &nodes, &folder.0);
}

/// Replays the folder's `backup.txt` on a new node, beside the unpacked `backup.tar.gz`. `more` gives its further keys.
fn restore_backup(data: &str, more: impl Fn(&str) -> String) {
    let folder = Folder::new();
    unpack(&format!("{data}/backup.tar.gz"), &folder);
    let host = next_host();
    let mut node = start(Plan::member(&folder.0, &host, "", &more(&host)));
    node.wait_until_ready();
    replay(&stored(&format!("{data}/backup.txt")), &[node], &folder.0);
}

#[test]
fn a_killed_cluster_of_format_11_opens_whole() {
    needs_linux!();
    open_killed_cluster("format11");
}

#[test]
fn a_backup_of_format_11_is_restored_whole() {
    restore_backup("format11", |_| String::new());
}

#[test]
fn a_killed_cluster_of_format_12_opens_whole() {
    needs_linux!();
    open_killed_cluster("format12");
}

#[test]
fn a_backup_of_format_12_is_restored_whole() {
    restore_backup("format12", |_| String::new());
}

#[test]
fn a_killed_cluster_of_format_13_opens_whole() {
    needs_linux!();
    open_killed_cluster("format13");
}

#[test]
fn an_old_folder_is_not_migrated_with_options_that_cannot_work() {
    needs_linux!();
    let _turn = take_turn("version15");
    let folder = Folder::new();
    unpack("version15/killed.tar.gz", &folder);
    let plan = killed_node("version15", &folder, 1);
    // The second refusal shows that the first one has not raised the version.
    for (key, remedy) in [("hold-upgrade = true", "stop all nodes"), ("restored = \"monday\"", "remove the key")] {
        let refused = Plan { config: format!("{key}\n{}", plan.config), ..plan.clone() };
        let output = refused.start_expecting_failure();
        assert!(output.contains("it has cluster version 15") && output.contains(remedy), "{output}");
    }
}

/// The protocol in the hello of `node`, which it sends to a build of release 0.1.6.
fn protocol_for_old_build(node: &Node) -> u32 {
    let caller = Identity { node: NodeToken(77), incarnation: Incarnation(1), ..Identity::default() };
    let mut hello = Vec::new();
    put_hello(&mut hello, &Hello { protocol: RELEASED_PROTOCOL, ..Hello::new(caller, Channel::Client) });
    let mut line = Line::open(&node.plan.address_at(8082));
    line.send(&hello);
    // The length, the checksum and the kind of the frame, the name of the product, and the protocol.
    let mut head = [0; 21];
    line.0.read_exact(&mut head).unwrap();
    assert_eq!(&head[9..17], b"MATRIXKV");
    u32::from_le_bytes(*head.last_chunk().unwrap())
}

#[test]
fn a_migrated_node_sends_a_hello_that_older_builds_refuse() {
    needs_linux!();
    let _turn = take_turn("version16");
    let folder = Folder::new();
    unpack("version16/killed.tar.gz", &folder);
    let mut nodes = Vec::from_iter([1, 2].map(|number| start(killed_node("version16", &folder, number))));
    nodes.iter_mut().for_each(Node::wait_until_ready);
    within("Prophet serves", || ctl(&nodes[0], &["--token", "token-of-root", "upgrade"]).1.contains("has version 17"));
    assert!(nodes.iter().all(|node| protocol_for_old_build(node) != RELEASED_PROTOCOL));
    // The way back to a usual hello keeps the next upgrade open.
    nodes.push(start(killed_node("version16", &folder, 3)));
    nodes[2].wait_until_ready();
    within("no old build is left", || nodes.iter().all(|node| protocol_for_old_build(node) == RELEASED_PROTOCOL));
}

#[test]
fn a_chain_of_backups_of_format_13_is_restored_whole() {
    restore_backup("format13", |_| String::new());
}

/// Each node starts by the script in its folder, with the flags or variables with which the release was started.
#[test]
fn a_cluster_of_format_13_that_was_founded_with_peers_opens_whole() {
    needs_linux!();
    let _turn = take_turn("format13-peers");
    let folder = Folder::new();
    unpack("format13/peers.tar.gz", &folder);
    let mut nodes = [1, 2, 3, 4].map(|number| {
        let host = format!("127.13.8.{number}");
        // A plan writes a `cube.toml`, which the node would read in its own folder.
        let plan = Plan::new(&folder.0.join("logs"), &host, "", "");
        let words = ["sh".into(), folder.0.join(host).join("start").display().to_string()];
        let launcher = words.into_iter().chain(other_program()).map(|word| &*word.leak());
        Plan { launcher: launcher.collect(), ..plan }.start()
    });
    nodes.iter_mut().for_each(Node::wait_until_ready);
    replay(&stored("format13/peers.txt"), &nodes, &folder.0);
}

#[test]
fn a_killed_cluster_of_version_14_opens_whole_with_its_keyspaces() {
    needs_linux!();
    open_killed_cluster("version14");
}

#[test]
fn a_chain_of_backups_of_version_14_is_restored_whole_with_its_keyspaces() {
    needs_linux!();
    restore_backup("version14", |host| format!("etcd.addr = \"{host}:2479\""));
}

#[test]
fn a_killed_cluster_of_version_15_opens_whole_with_its_keyspaces() {
    needs_linux!();
    open_killed_cluster("version15");
}

#[test]
fn a_chain_of_backups_of_version_15_is_restored_whole_with_its_keyspaces() {
    needs_linux!();
    restore_backup("version15", |host| format!("etcd.addr = \"{host}:2479\""));
}

#[test]
fn the_history_in_a_backup_of_version_15_is_not_written_back() {
    let folder = Folder::new();
    unpack("version15/backup.tar.gz", &folder);
    let node = single(&folder, "");
    done(&node, &["restore", folder.0.join("second").to_str().unwrap()]);
    let rows = RowKeyBuilder::for_keyspace("shop");
    let history = history_in_cluster(&node, &bearer("token-of-root"), &rows);
    // The mark of that backup is at the revision 51.
    assert_eq!(history, [52, 53, 1_000_000_053].map(|revision| rows.log_row_key(revision)));
}

#[test]
fn an_increment_builds_on_a_backup_of_version_15_with_all_its_history() {
    needs_linux!();
    let _turn = take_turn("version15");
    let folder = Folder::new();
    unpack("version15/backup.tar.gz", &folder);
    let [second, third] = ["second", "third"].map(|name| folder.0.join(name).display().to_string());
    let old = start_killed_cluster("version15", &folder);
    done(&old[0], &["--token", "token-of-root", "backup", &third, "--since", &second]);
    done(&old[0], &["backup", &third, "--verify"]);
    let changes = fs::read_dir(&third).unwrap().map(|file| fs::read_to_string(file.unwrap().path()).unwrap());
    let deletion = format!("# deleted {}\n", escape(&RowKeyBuilder::for_keyspace("shop").log_row_key(40)));
    assert!(String::from_iter(changes).contains(&deletion));

    let new = with_etcd(&folder, "");
    done(&new, &["restore", &third]);
    let keys = |node| {
        let all = Client::login(node, "shop", "token-of-shop").and_then(|client| client.range(everything())).ok()?;
        Some((all.header?.revision, all.kvs))
    };
    let mut expected = None;
    within("the old cluster serves", || {
        expected = keys(&old[0]).map(|(revision, keys)| (revision + 1_000_000_000, keys));
        expected.is_some()
    });
    within("the new cluster has the same keys", || keys(&new) == expected);
}

#[test]
fn a_killed_cluster_of_version_16_opens_whole_with_its_keyspaces() {
    needs_linux!();
    open_killed_cluster("version16");
}

#[test]
fn a_chain_of_backups_of_version_16_is_restored_whole_with_its_keyspaces() {
    needs_linux!();
    restore_backup("version16", |host| format!("etcd.addr = \"{host}:2479\""));
}

#[test]
fn a_killed_cluster_of_version_17_opens_whole_with_its_keyspaces() {
    needs_linux!();
    open_killed_cluster("version17");
}

#[test]
fn a_chain_of_backups_of_version_17_is_restored_whole_with_its_keyspaces() {
    needs_linux!();
    restore_backup("version17", |host| format!("etcd.addr = \"{host}:2479\"\nredis.addr = \"{host}:6379\""));
}

#[test]
fn a_continuous_backup_of_version_17_is_restored_at_two_moments() {
    let folder = Folder::new();
    unpack("version17/backup.tar.gz", &folder);
    let host = next_host();
    let mut node = start(Plan::member(&folder.0, &host, "", &format!("etcd.addr = \"{host}:2479\"")));
    node.wait_until_ready();
    replay(&stored("version17/points.txt"), &[node], &folder.0);
}
