//! `config check` finds what stops a start, and a start warns of a folder that will not last.

use std::{fs, net::TcpListener, os::unix::fs::MetadataExt};

use crate::{
    security::{cert, matrixkv, section},
    skipped::skipped,
    support::{Folder, Plan, next_host, single},
};

/// `config check` of the plan's file exits with `code`, and prints `part`.
fn assert_checked(plan: &Plan, code: i32, part: &str) {
    let file = plan.folder.join("checked.toml");
    fs::write(&file, &plan.config).unwrap();
    let output = matrixkv(&["config", "check", file.to_str().unwrap()]);
    let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.code() == Some(code) && printed.contains(part), "no {part:?} with {code}: {printed}");
}

fn changed(plan: &Plan, from: &str, to: &str) -> Plan {
    assert!(plan.config.contains(from), "{from}");
    Plan { config: plan.config.replace(from, to), ..plan.clone() }
}

#[test]
fn the_check_reads_the_certificates() {
    needs_linux!();
    let folder = Folder::new();
    let (host, dir) = (next_host(), folder.0.join("certs"));
    let plan = |before: &str| Plan::member(&folder.0, &host, "", before);
    let secure = plan(&section(&dir, &host, ""));
    assert_checked(&secure, 1, ".crt");
    for arguments in [&["ca"][..], &["node", &host], &["node", "other"]] {
        cert(&dir, arguments);
    }
    assert_checked(&secure, 0, "valid");
    assert_checked(&changed(&secure, &format!("{host}.key"), "other.key"), 1, "does not fit");

    let redis = "[redis]\naddr = \"0.0.0.0:6379\"\n";
    assert_checked(&plan(redis), 1, "security.trusted-networks");
    let unchecked = section(&dir, &host, "client-cert-auth = false\ntoken-auth = false");
    assert_checked(&plan(&unchecked), 0, "only with a loopback --addr");
    let open = plan(&format!("{redis}{unchecked}"));
    assert_checked(&open, 1, "anyone who reaches its ports (redis.addr)");
    assert!(open.start_expecting_failure().contains("anyone who reaches its ports (redis.addr)"));
}

#[test]
fn the_check_tries_addresses_and_the_folder() {
    needs_linux!();
    let folder = Folder::new();
    let plan = Plan::member(&folder.0, &next_host(), "", "");
    assert_checked(&plan, 0, "valid");
    assert_eq!(fs::read_dir(&plan.folder).unwrap().count(), 1, "the check has left something beside its file");
    let data = plan.data().display().to_string();
    assert_checked(&changed(&plan, &data, "/dev/shm/matrixkv-checked"), 0, "will not outlive a reboot");
    assert_checked(&changed(&plan, &data, "/dev/null/data"), 1, "dir-data");

    let address = format!("{}:20001", plan.host);
    let taken = TcpListener::bind(&address).unwrap();
    assert_checked(&plan, 0, &format!("would currently fail: addr-raft: cannot listen on {address}"));
    drop(taken);
    let mapped = format!("[::ffff:{}]:20001", plan.host);
    if TcpListener::bind(&mapped).is_ok() {
        assert_checked(&changed(&plan, &format!("{}:20002", plan.host), &mapped), 1, "addr-raft has this address too");
    }

    fs::create_dir(plan.data()).unwrap();
    assert_checked(&plan, 0, "valid");
    fs::write(plan.data().join("store.redb"), [b'x'; 8192]).unwrap();
    assert_checked(&plan, 1, "store.redb");
}

#[test]
fn the_check_compares_the_file_with_the_folder_and_spares_a_running_node() {
    let folder = Folder::new();
    let node = single(&folder, "");
    assert_checked(&node.plan, 0, "would currently fail: dir-data");
    assert!(node.writes("k", "v"));
    let plan = node.kill();
    let before = fs::read(plan.data().join("store.redb")).unwrap();
    assert_checked(&plan, 0, "valid");
    assert_checked(&changed(&plan, "name = \"", "name = \"other-"), 1, "belongs to the node");
    let store = changed(&plan, "prophet-node = true", "external-etcd = [\"http://127.0.0.1:1\"]");
    assert_checked(&store, 1, "holds a Prophet member");
    assert!(before == fs::read(plan.data().join("store.redb")).unwrap(), "the check has changed the data");
}

#[test]
fn a_folder_in_memory_is_a_warning() {
    needs_linux!();
    let memory = Folder(format!("/dev/shm/matrixkv-{}", std::process::id()).into());
    Plan::member(&memory.0, &next_host(), "", "").start().wait_for_log("is in memory, and will not outlive a reboot");
}

#[test]
fn root_hands_the_folder_over_and_becomes_the_user() {
    needs_linux!();
    if !rustix::process::geteuid().is_root() {
        return skipped("only root can become another user");
    }
    let folder = Folder::new();
    let node = single(&folder, "");
    assert!(node.writes("k", "v"));
    let mut plan = node.kill();
    fs::write(plan.data().join("notes.txt"), "not the node's").unwrap();
    plan.launcher = vec!["env", "MATRIXKV_RUN_AS=matrixkv"];
    assert!(plan.start_expecting_failure().contains("expected UID:GID"));
    // The user may have no right to the folder of the build.
    let script = format!("cp \"$0\" {0:?} && exec {0:?} \"$@\"", folder.0.join("matrixkv"));
    plan.launcher = vec!["env", "MATRIXKV_RUN_AS=10001:10002", "sh", "-c", script.leak()];
    let mut node = plan.start();
    node.wait_until_ready();
    assert!(node.reads("k", "v"));
    let status = fs::read_to_string(format!("/proc/{}/status", node.pid())).unwrap();
    assert!(status.contains("Uid:\t10001\t10001\t10001") && status.contains("Gid:\t10002\t10002\t10002"), "{status}");
    assert_eq!(fs::metadata(plan.data().join("notes.txt")).unwrap().uid(), 0);
}
