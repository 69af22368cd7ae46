//! `matrixkv-sim prophet`, with few shards.

#[path = "../../../tests/support/skipped.rs"]
mod skipped;

use std::process::Command;

#[test]
fn a_small_cluster_is_repaired_and_evened_out() {
    if !std::path::Path::new("/proc/self").exists() {
        return skipped::skipped("the measurement of memory needs /proc");
    }
    let program = env!("CARGO_BIN_EXE_matrixkv-sim");
    let output = Command::new(program).args(["prophet", "--stores", "5", "--shards", "50"]).output().unwrap();
    let printed = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && printed.contains("heartbeats a second and core"), "{output:?}");
}
