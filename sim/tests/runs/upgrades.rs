//! The nodes of a cluster get a newer build one after the other, while clients use what it has added.

use std::collections::BTreeSet;

use matrixkv_sim::{
    fault::{Isolate, Kill},
    history::Function,
    knobs::Knobs,
    plan::{Plan, Profile},
    plan_file::PlanFile,
    seed,
    target::Target,
    workload::Upgrades,
};

use crate::support::{at_least, busy, fair, millis, moving, must_hold, must_hold_recorded, patient, requests, secs};

/// Every node restarts with the newer build, twice while a leader is cut off. The last one goes back to the older build
/// as soon as Prophet has heard of the newer one. Writes with a condition are refused until all nodes have the newer
/// build, and done from then on. Seen to fail with the planted bug `use-version-early`.
#[test]
#[ignore = "long: run by `.ci/run`"]
pub fn nodes_get_a_newer_build_one_after_the_other() {
    let nodes = 4;
    let knobs = Knobs { nodes, starts: vec![millis(0); nodes], old_builds: true, ..fair(patient(busy(8))) };
    let mut plan = Plan::empty(secs(50));
    for node in 0..nodes {
        let kill = Kill { node: Target::Node(node), down: millis(700) };
        plan = plan.with(secs(12 + 5 * node as u64), kill);
    }
    for again in [28_600, 33_000] {
        plan = plan.with(millis(again), Kill { node: Target::Node(nodes - 1), down: millis(700) });
    }
    for n in 0..2 {
        plan = plan.with(secs(18 + 8 * n), Isolate { node: Target::Leader(n), lasts: secs(2) });
    }
    let report = must_hold_recorded(knobs, plan);
    let (_, too_soon) = requests(&report, Function::Cas, secs(0), secs(33));
    let (_, done) = requests(&report, Function::Cas, secs(38), secs(50));
    assert!(too_soon == 0 && done > 20, "{too_soon} before all nodes had the build, {done} after:\n{report}");
}

/// All nodes run the newer build for a while, and one goes back and forth. Writes with a condition are refused until
/// the administrator finishes the upgrade, and done from then on.
#[test]
#[ignore = "long: run by `.ci/run`"]
pub fn a_held_upgrade_waits_for_the_administrator() {
    let knobs = Knobs { nodes: 3, starts: vec![millis(0); 3], clients: 3, ..fair(patient(busy(8))) };
    let mut plan = Plan::empty(secs(40));
    for (at, node) in [(4, 0), (6, 1), (8, 2), (17, 1), (19, 1)] {
        plan = plan.with(secs(at), Kill { node: Target::Node(node), down: millis(700) });
    }
    let report = must_hold_recorded(Knobs { old_builds: true, holds_upgrade: true, ..knobs }, plan);
    at_least(&report, "held upgrades that have ended", 1);
    assert_eq!(report.counters.get("old builds that were refused"), 0, "{report}");
    assert!(requests(&report, Function::Cas, secs(36), secs(40)).1 > 0, "{report}");
}

/// Aims at durability and identical replicas, in the cluster that is migrated after the run.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn folders_of_format_6_are_migrated_under_power_cuts() {
    let report =
        must_hold(Knobs { clients: 1, ..patient(moving(6)) }.with(Upgrades { migrates: true }), Plan::empty(secs(6)));
    at_least(&report, "clusters migrated", 1);
    at_least(&report, "power cuts around a migration", 2);
}

#[test]
#[ignore = "long: run by `.ci/run`"]
fn seeds_begin_with_the_builds_of_releases_and_use_what_those_serve() {
    let drawn = (0..2000).map(|seed| seed::draw(seed, secs(60), &Profile::all()).0);
    let old: Vec<_> = drawn.filter(|knobs| knobs.old_builds).collect();
    assert_eq!(BTreeSet::from_iter(old.iter().map(|knobs| knobs.old_build().0)), [6, 11, 13, 14, 15, 16, 17].into());
    let (last, earlier): (Vec<_>, Vec<_>) = old.iter().partition(|knobs| knobs.old_build().0 >= 14);
    assert!(last.len() > earlier.len(), "{} of the last four releases, {} of earlier ones", last.len(), earlier.len());
    assert!(last.iter().any(|knobs| knobs.has_etcd()) && !earlier.iter().any(|knobs| knobs.has_etcd()));
    assert!(last.iter().any(|knobs| knobs.has_users) && last.iter().any(|knobs| knobs.uses_peers()));
}

#[test]
fn a_plan_that_its_older_build_cannot_serve_is_refused() {
    let parse = |knobs: &str| PlanFile::parse(&format!("[knobs]\n{knobs}"));
    parse("old-builds = true\nold-version = 14\netcd-clients = 2").unwrap();
    for (knobs, why) in [
        ("old-builds = true\nold-version = 13\netcd-clients = 2", "etcd-clients"),
        ("old-builds = true\nold-version = 0", "old-version: 0, must be 1 to"),
        ("old-version = 14", "it needs old-builds"),
    ] {
        assert!(parse(knobs).unwrap_err().contains(why), "{knobs}");
    }
}
