//! A node keeps serving when its log output is blocked, a read panics or SIGHUP arrives, and exits when one of its
//! tasks panics. The targets of its log lines keep their names.

use std::{fs, io::Write};

use matrixkv_base::planted::CAN_PLANT_BUGS;

use crate::{
    skipped::skipped,
    support::{Folder, Node, Plan, next_host, signal, single, within},
};

fn plan(folder: &Folder) -> Plan {
    Plan::member(&folder.0, &next_host(), "", "")
}

fn serves(node: &Node) {
    within("a write", || std::net::TcpStream::connect(node.plan.address()).is_ok() && node.writes("k", "v"));
    for n in 0..300 {
        let (key, value) = (format!("k{n}"), n.to_string());
        assert!(node.writes(&key, &value) && node.reads(&key, &value), "{key}");
    }
}

/// Seen to fail when tasks write their lines to standard error themselves.
#[test]
fn an_unwritable_log_does_not_stop_the_node() {
    needs_linux!();
    let folder = Folder::new();
    let full = fs::File::options().write(true).open("/dev/full").unwrap();
    let node = plan(&folder).start_with_log(full, "trace");
    serves(&node);
}

/// Seen to fail when tasks write their lines to standard error themselves.
#[test]
fn a_blocked_log_does_not_stop_the_node() {
    let folder = Folder::new();
    let (reader, writer) = std::io::pipe().unwrap();
    // The pipe is full before the first line. This thread waits until the reader is dropped.
    let mut filler = writer.try_clone().unwrap();
    let filling = std::thread::spawn(move || filler.write_all(&[b'x'; 8 << 20]));
    let node = plan(&folder).start_with_log(writer, "trace");
    serves(&node);
    drop((node, reader));
    assert!(filling.join().unwrap().is_err(), "the pipe was never full");
}

/// Seen to fail when a panic ends its task alone.
#[test]
fn a_task_that_panics_ends_the_node() {
    if !CAN_PLANT_BUGS {
        return skipped("this build cannot plant bugs");
    }
    let folder = Folder::new();
    let mut node = Plan { launcher: vec!["env", "MATRIXKV_PLANT=panic-on-hangup"], ..plan(&folder) }.start();
    node.wait_until_ready();
    signal("-HUP", node.pid());
    assert_eq!(node.exit_status(), Some(1), "a supervisor starts it again: {}", node.log());
    let log = node.log();
    let last = log.lines().last().unwrap_or_default();
    assert!(last.contains("this node ends: the task \"SIGHUP handler\" has panicked"), "{log}");
    assert!(log.contains("the SIGHUP handler panics on purpose"), "{log}");
}

/// The shard has one replica. If that were quarantined, no read would be answered after the scan.
#[test]
fn a_read_that_panics_is_refused_and_its_replica_serves_on() {
    if !CAN_PLANT_BUGS {
        return skipped("this build cannot plant bugs");
    }
    let folder = Folder::new();
    let mut node = Plan { launcher: vec!["env", "MATRIXKV_PLANT=panic-over-scan"], ..plan(&folder) }.start();
    node.wait_until_ready();
    within("a write", || node.writes("k", "v"));
    let refused = node.request("GET", "/scan", b"");
    assert!(refused.status == 503 && refused.body.contains("a scan panics on purpose"), "{refused:?}");
    assert!(!refused.body.contains("not done in time"), "the router tried again: {refused:?}");
    assert!(node.reads("k", "v"), "{}", node.log());
}

#[test]
fn slow_requests_are_logged_in_json() {
    let folder = Folder::new();
    let plan = plan(&folder);
    let config = format!("limits.slow-request = \"1ms\"\nlimits.request-deadline = \"2s\"\n{}", plan.config);
    let mut node = Plan { arguments: vec!["--log-format=json"], config, ..plan }.start();
    node.wait_until_ready();
    let secret = "x".repeat(400_000);
    within("a slow write is logged", || node.writes("k", &secret) && node.log().contains("a slow request"));
    let log = node.log();
    assert!(!log.contains("xxxx"), "a value is in the log");
    let lines: Vec<serde_json::Value> = log.lines().map(|line| serde_json::from_str(line).expect(line)).collect();
    assert!(lines.iter().all(|line| line["node"] == node.plan.host.as_str() || !line["lost"].is_null()), "{log}");
    let slow = lines.iter().find(|line| line["message"] == "a slow request").unwrap();
    assert!(["kind", "took", "last_try", "shard"].iter().all(|field| !slow[field].is_null()), "{slow}");
    node.stop();
}

/// A target, and a message that each node of [`log_with_filter`] has for it. The store's is a warning, and the others
/// have the level `info`. `matrixkv::raft` and `matrixkv::shard` log nothing.
const NODE: (&str, &str) = ("matrixkv::node", "a new cluster is founded");
const PROPHET: (&str, &str) = ("matrixkv::prophet", "this node leads Prophet");
const ROUTER: (&str, &str) = ("matrixkv::node::router", "discovered a store");
const STORE: (&str, &str) = ("matrixkv::store", "the disk is full");

/// Runs a new node with `MATRIXKV_LOG=filter` until it has logged the expected messages, and returns its log.
fn log_with_filter(format: &'static str, filter: &str, expected: &[(&str, &str)]) -> String {
    let folder = Folder::new();
    // No disk has this reserve, so the store has something to log.
    let plan = Plan::member(&folder.0, &next_host(), "", "limits.disk-reserve = \"1024TB\"");
    let log = fs::File::create(plan.folder.join("log")).unwrap();
    let mut node = Plan { arguments: vec!["--log-format", format], ..plan }.start_with_log(log, filter);
    for (_, message) in expected {
        node.wait_for_log(message);
    }
    // The last line may be half written.
    let mut log = String::new();
    within("the log ends with a whole line", || {
        log = node.log();
        log.ends_with('\n')
    });
    log
}

/// Filters and log collectors name these targets. By default a target is the module's path, which changes when the
/// module moves to another crate.
#[test]
fn log_targets_are_modules_of_matrixkv_in_text_and_json() {
    let expected = [NODE, PROPHET, ROUTER, STORE];
    for (format, before_target) in [("text", " "), ("json", r#""target":""#)] {
        let log = log_with_filter(format, "debug", &expected);
        for (target, message) in expected {
            let line = log.lines().find(|line| line.contains(message)).unwrap();
            assert!(line.contains(&format!("{before_target}{target}")), "the target is not in {target}: {line}");
        }
        assert!(!log.contains(&format!("{before_target}matrixkv_")), "a target names another crate: {log}");
    }
}

#[test]
fn a_log_filter_selects_by_the_modules_of_matrixkv() {
    // Each hidden message would come before one of the shown ones, so its absence is no matter of timing.
    for (filter, shown, (_, hidden)) in [
        ("warn,matrixkv::raft=debug,matrixkv::prophet=debug", [PROPHET, STORE], NODE),
        ("off,matrixkv::node=info,matrixkv::store=debug", [NODE, STORE], PROPHET),
        ("info,matrixkv::prophet=off", [ROUTER, STORE], PROPHET),
    ] {
        let log = log_with_filter("text", filter, &shown);
        assert!(!log.contains(hidden), "{filter}: {log}");
    }
}

#[test]
fn a_hangup_is_logged_and_stops_no_node() {
    let folder = Folder::new();
    let mut node = single(&folder, "");
    signal("-HUP", node.pid());
    node.wait_for_log("SIGHUP is ignored");
    serves(&node);
    node.stop();
}
