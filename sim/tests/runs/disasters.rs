//! A majority of Prophet's members lose their disks, after the remaining member has been down and missed updates. The
//! administrator recovers the cluster through that member's node.

use matrixkv_sim::{
    fault::{Drain, LoseMajority, Loss, SplitAt},
    knobs::Knobs,
    plan::Plan,
    plan_file::PlanFile,
    run::Options,
    search::run,
};

use crate::support::*;

/// Aims at `stopped` and `access`.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn the_last_member_has_missed_a_store() {
    let knobs = Knobs { shard_capacity: 64 << 20, ..patient(splitting(1)) };
    let knobs = Knobs { has_users: true, clients: 2, think_max: millis(400), ..on_nodes(4, knobs) };
    let disaster = LoseMajority { pick: 4, loss: Loss::Forgotten, down: secs(1) };
    let report = must_hold(knobs, Plan::empty(secs(40)).with(secs(10), disaster));
    at_least(&report, "majorities lost: forgotten", 1);
    at_least(&report, "shards in previews: one-replica", 1);
}

/// Aims at `administration`.
#[test]
#[ignore = "long: run by `.ci/run`"]
pub fn the_last_member_has_missed_moves() {
    // With this `pick`, the administrator uses the member that was down.
    let disaster = LoseMajority { pick: 0, loss: Loss::Forgotten, down: millis(161) };
    let plan = Plan::empty(secs(40)).with(secs(8), disaster);
    let seed = busy(3).seed;

    // The absent member misses all splits, and a drain then moves some of the new shards to other nodes without its
    // knowledge.
    let usual = "heal-at = '1s'\nend-at = '1s'\n[knobs]\nnodes = 5\nclients = 2\nkeys = 24\nthink-max = '400ms'";
    let knobs = patient(PlanFile::parse(usual).unwrap().knobs);
    let drained = plan.with(secs(9), Drain { node: 2, lasts: secs(6) });
    let split = |plan: Plan, key: usize| plan.with(millis(8400 + 10 * key as u64), SplitAt { key });
    let drained = (1..24).step_by(2).fold(drained, split);
    // Only about one seed in five loses a shard that is missing from that member's routes.
    for seed in seed - 3..=seed {
        at_least(&must_hold(Knobs { seed, ..knobs.clone() }, drained.clone()), "majorities lost: forgotten", 1);
    }
}

/// The first node is among those that lose their data, and the faults are healed before the administrator has finished.
#[test]
fn two_of_three_nodes_return_empty() {
    let plan = |also: &str| {
        let fault = format!("fault = [{{ at = '6s', fault = 'empty-folder', also = {also} }}]");
        PlanFile::parse(&format!("knobs = {{ nodes = 3, clients = 2 }}\nheal-at = '9s'\nend-at = '10s'\n{fault}"))
    };
    for also in ["[1]", "[1], down = '10m'"] {
        let file = plan(also).unwrap();
        at_least(&must_hold(file.knobs, file.plan), "stores given up", 2);
    }
    assert!(plan("[1, 2]").unwrap_err().contains("every member of Prophet"));
}

/// The only replica of a shard is lost, and no administrator gives up its store.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn the_report_of_a_cluster_that_does_not_recover_has_its_status() {
    let knobs = "knobs = { nodes = 3, replicas = 1, clients = 1, keys = 3 }";
    let faults = "fault = [{ at = '8s', fault = 'empty-folder', node = 1 }]";
    let file = PlanFile::parse(&format!("end-at = '12s'\n{knobs}\n{faults}")).unwrap();
    let report = run(Options::of_plan(file.knobs, file.plan)).to_string();
    for part in ["not recovered", "what `ctl status` says", "NOT healthy", "to do: ", " times since "] {
        assert!(report.contains(part), "{part}: {report}");
    }
}
