//! A cluster is backed up under faults, and restored into a new one.

use std::path::Path;

use matrixkv::env::Env;
use matrixkv_backup::{Consistency, Pace, back_up};
use matrixkv_sim::{
    fault::{Configure, Kill},
    knobs::Knobs,
    plan::Plan,
    target::Target,
    testing::Test,
    workload::{
        Backups, Transactions,
        backups::{LastingProblem, SimStorage},
    },
};

use crate::support::*;

/// Returns knobs for four nodes with few requests, and shards that split.
fn small(seed: u64) -> Knobs {
    Knobs { shard_capacity: 1024, clients: 2, think_max: millis(400), ..on_nodes(4, patient(splitting(seed))) }
}

fn kill_leader(n: u32) -> Kill {
    Kill { node: Target::Leader(n.into()), down: secs(1) }
}

/// Exercises `backup` on a cluster that has a user and a changed setting, while shards split and leaders are killed.
#[test]
#[ignore = "long: run by `.ci/run`"]
pub fn a_restored_cluster_equals_its_backup() {
    let knobs =
        Knobs { has_users: true, ..small(3) }.with(Backups { backs_up: true, increments: 0, ..Backups::default() });
    let setting = Configure { key: "max-snapshot-count".into(), value: "7".into(), is_invalid: false };
    let plan = Plan::empty(secs(24)).with(secs(4), setting).every(secs(7), secs(4), 3, kill_leader);
    let report = must_hold(knobs, plan);
    at_least(&report, "backups restored", 1);
    assert!(report.counters.reaches("HTTP serves POST /import").runs > 0, "{report}");
}

/// Exercises `backup` with two incremental backups, taken while shards split and a leader is killed. The last one is
/// restored.
#[test]
pub fn a_chain_of_increments_restores_exactly() {
    let knobs = small(4).with(Backups { backs_up: true, increments: 2, ..Backups::default() });
    let report = must_hold(knobs, Plan::empty(secs(20)).with(secs(12), kill_leader(0)));
    at_least(&report, "backups restored", 1);
}

/// Exercises `backup::series`: transactions commit and shards split while leaders are killed, and then one restore
/// point is restored.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn each_point_of_a_continuous_backup_shows_its_cut() {
    let mut knobs = small(4).with(Backups { backs_up: true, follows: true, ..Backups::default() });
    Transactions::add_to(&mut knobs, millis(300));
    let report = must_hold(knobs, Plan::empty(secs(24)).every(secs(7), secs(5), 3, kill_leader));
    at_least(&report, "points compared with a full backup", 1);
    at_least(&report, "backups restored", 1);
}

/// Exercises `backup::series::follow` with its own timing: it goes on beside each problem that allows it, and exits at
/// the others.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn a_continuous_backup_goes_on_or_exits() {
    use LastingProblem::*;
    for problem in [SlowListings, CutOffLeader, ExpiredCredentials, StorageDown, StorageHangs, StorageFull] {
        let backups = Backups { backs_up: true, lasting_backup_problem: problem, ..Backups::default() };
        let report = must_hold(small(4).with(backups), Plan::empty(secs(4)));
        at_least(&report, "lasting problems of a continuous backup", 1);
    }
}

#[test]
#[ignore = "long: run by `.ci/run`"]
fn a_failed_backup_names_the_error_of_each_node() {
    Test::new().seeds(0..1).plan("heal-at = '1s'").run(|sim| async move {
        let (nodes, pace) = (["node0:1".to_owned(), "node1:2".to_owned()], Pace { rate: None, page_bytes: 4096 });
        let context = SimStorage::default().context(sim.env().platform(), &nodes);
        let copied = back_up(&context, Path::new("/backup"), None, pace, Consistency::Snapshot).await;
        let message = copied.err().expect("no node has such a port").to_string();
        assert!(message.contains("node0:1: not sent") && message.contains("node1:2: not sent"), "{message}");
    });
}
