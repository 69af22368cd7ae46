//! Rolling upgrades: nodes get a newer build one at a time, while clients use the features that it adds.

use matrixkv::types::ClusterVersion;
use matrixkv_sim::{
    fault::{Isolate, Kill},
    knobs::Knobs,
    plan::{Plan, Profile},
    plan_file::PlanFile,
    record::Counters,
    search::scenarios,
    target::Target,
    workload::Upgrades,
};

use crate::support::*;

fn restart(node: usize) -> Kill {
    Kill { node: Target::Node(node), down: millis(700) }
}

/// Every node restarts with the newer build, two of them while a leader is isolated. The last node is rolled back as
/// soon as Prophet has learned of its newer build. No node may receive a request of the newer build until all nodes run
/// it.
#[test]
#[ignore = "long: run by `.ci/run`"]
pub fn nodes_get_a_newer_build_one_after_the_other() {
    let nodes = 4;
    let knobs = Knobs { old_builds: true, ..on_nodes(nodes, fair(patient(busy(8)))) };
    let plan = Plan::empty(secs(50))
        .every(secs(12), secs(5), nodes as u32, |n| restart(n as usize))
        .with(millis(28_600), restart(nodes - 1))
        .with(secs(33), restart(nodes - 1))
        .every(secs(18), secs(8), 2, |n| Isolate { node: Target::Leader(n.into()), lasts: secs(2) });
    let report = must_hold(knobs, plan);
    assert!(report.counters.reaches("the version of the cluster rises").runs > 0, "{report}");
}

/// All nodes run the newer build for a while, and one is rolled back and upgraded again. No feature of the newer build
/// is used until the administrator finishes the upgrade.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn a_held_upgrade_waits_for_the_administrator() {
    let knobs = Knobs { clients: 3, ..on_nodes(3, fair(patient(busy(8)))) };
    let mut plan = Plan::empty(secs(40));
    for (at, node) in [(4, 0), (6, 1), (8, 2), (17, 1), (19, 1)] {
        plan = plan.with(secs(at), restart(node));
    }
    let report = must_hold(Knobs { old_builds: true, holds_upgrade: true, ..knobs }, plan);
    at_least(&report, "held upgrades that have ended", 1);
    assert_eq!(report.counters.get("old builds that were refused"), 0, "{report}");
}

/// Aims at durability and identical replicas, in the cluster that is migrated after the run. The seed picks the release,
/// and with these seeds a store is missing at first.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn killed_clusters_of_all_releases_are_migrated_under_power_cuts() {
    let mut counters = Counters::default();
    for seed in 8..16 {
        let knobs = Knobs { seed, clients: 1, ..patient(moving(6)) }.with(Upgrades { migrates: true });
        counters.add_all(&must_hold(knobs, Plan::empty(secs(2))).counters);
    }
    assert_eq!(counters.get("clusters migrated"), 8);
    assert_eq!(counters.get("migrations with a store missing"), 8);
    assert_eq!(counters.get("users removed after a migration"), 7);
    assert!(counters.get("power cuts around a migration") >= 16);
}

/// The archive of version 16 has a sweep that one replica applied before the migration, and another applies after it.
#[test]
fn a_tiny_threshold_does_not_change_the_entries_of_a_release() {
    let text = "heal-at = '1s'\nend-at = '2s'\n[knobs]\nmigrates = true\nthresholds.sweep-rows = 1";
    assert_eq!(text_must_hold(1_799_463_344_542, text).counters.get("clusters migrated"), 1);
}

#[test]
#[ignore = "long: run by `.ci/run`"]
fn upgrades_of_seeds_begin_with_the_previous_release_and_use_what_it_serves() {
    let drawn = (0..2000).map(|seed| scenarios::draw(seed, secs(60), &Profile::all()).0);
    let old: Vec<_> = drawn.filter(|knobs| knobs.old_builds).collect();
    assert!(old.iter().all(|knobs| knobs.old_build() == ClusterVersion::OLDEST_SUPPORTED));
    assert!(old.iter().any(|knobs| knobs.has_etcd()));
    assert!(old.iter().any(|knobs| knobs.has_users) && old.iter().any(|knobs| knobs.has_peers));
}

#[test]
fn a_plan_with_a_build_before_the_previous_release_is_refused() {
    let parse = |knobs: &str| PlanFile::parse(&format!("[knobs]\n{knobs}"));
    parse("old-builds = true\nold-version = 17\netcd-clients = 2").unwrap();
    for (knobs, why) in [
        ("old-builds = true\nold-version = 16", "old-version: 16, must be 17 to"),
        ("old-version = 17", "it needs old-builds"),
    ] {
        assert!(parse(knobs).unwrap_err().contains(why), "{knobs}");
    }
}
