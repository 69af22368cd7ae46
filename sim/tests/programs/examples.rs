//! Tests the files in `examples/`.

#[path = "../../../examples/client.rs"]
mod client;

use std::{path::Path, process::Command};

use matrixkv_checker::judge::{Options, Status, check_text};

use crate::{
    command::{ask, is_command},
    skipped::skipped,
};

/// Runs the simulator in the repository root, asserts that it exits with `status`, and returns its stdout and stderr.
#[track_caller]
fn simulator(arguments: &str, status: i32) -> [String; 2] {
    let mut command = Command::new(env!("CARGO_BIN_EXE_matrixkv-sim"));
    command.current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("..")).env_remove("CARGO");
    let output = command.env("TMPDIR", env!("CARGO_TARGET_TMPDIR")).args(arguments.split(' ')).output().unwrap();
    assert_eq!(output.status.code(), Some(status), "{output:?}");
    [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap())
}

fn has_python() -> bool {
    let is_there = Command::new("python3").arg("--version").output().is_ok_and(|output| output.status.success());
    if !is_there {
        skipped("there is no python3");
    }
    is_there
}

#[test]
fn the_history_has_the_violation_that_the_guide_shows() {
    let [printed, _] = simulator("check examples/stale-read.edn", 1);
    assert!(printed.contains("stale read") && include_str!("../../../docs/testing/histories.md").contains(&printed));
}

#[test]
fn the_plan_passes_with_both_faults() {
    let [printed, _] = simulator("run --plan examples/failover.toml", 0);
    assert!(
        printed.contains("kill 1") && printed.contains("isolate 1") && printed.contains("skipped  none"),
        "{printed}"
    );
}

#[test]
fn the_plan_that_loses_the_only_replica_fails() {
    let [printed, _] = simulator("run --plan examples/lost-disk.toml", 1);
    assert!(printed.contains("not recovered [V]"), "{printed}");
}

#[test]
fn the_job_queue_does_each_job_once() {
    if has_python() {
        let [printed, progress] = simulator("chaos --seed 1 --seconds 3 -- python3 -B examples/jobs.py --seconds 2", 0);
        assert!(printed.contains("were submitted") && progress.contains("dropped the answer"), "{printed}{progress}");
    }
}

#[test]
fn the_recorder_writes_a_valid_history() {
    if has_python() {
        let [history, _] = simulator("chaos --seed 1 --seconds 3 -- python3 examples/record.py --calls 20", 0);
        let report = check_text("history", &history, &Options::default());
        assert_eq!((report.status, history.lines().count()), (Status::Valid, 120), "{}", report.text);
    }
}

#[test]
fn the_payment_is_booked_twice_until_it_is_fixed() {
    if has_python() {
        let [_, wrong] = simulator("chaos --seed 1 --seconds 0 -- python3 examples/payment.py", 1);
        assert!(
            wrong.contains("booked twice") && wrong.contains(r#"POST /txn then=[add "balance" by=10] -> 200"#),
            "{wrong}"
        );
        let [_, right] = simulator("chaos --seed 1 --seconds 0 -- python3 examples/payment.py --fixed", 0);
        assert!(right.contains("dropped the answer"), "{right}");
    }
}

#[test]
fn the_rust_client_counts_one_visit() {
    if is_command("the_rust_client_counts_one_visit", "0") {
        client::main().unwrap();
        assert_eq!(ask("MATRIXKV_NODES", "GET /kv/example/visits", ""), Some((200, "1".into())));
    }
}
