//! Scenarios with a fault that is never healed. Each seed of the profile `limits` draws one.

use std::{collections::HashSet, num::NonZeroU64};

use matrixkv_sim::{
    invariant::Invariant,
    knobs::{Knobs, LastingFault},
    plan::{Plan, Profile},
    plan_file::PlanFile,
    run::Options,
    search::run,
    workload::Damage,
};

use crate::support::*;

fn knobs(fault: LastingFault) -> Knobs {
    Knobs { lasting_fault: Some(fault), ..Knobs::draw_lasting(1) }
}

fn narrow_link(bytes_per_second: u64, missed_bytes: u64) -> LastingFault {
    LastingFault::NarrowLink { bytes_per_second: NonZeroU64::new(bytes_per_second).unwrap(), missed_bytes }
}

#[test]
#[ignore = "long: run by `.ci/run`"]
fn mild_faults_pass() {
    for fault in [LastingFault::DistantNode { round_trip: millis(2) }, narrow_link(12_500_000, 256 << 10)] {
        endure(fault);
    }
}

fn endure(fault: LastingFault) {
    must_survive(knobs(fault), Plan::empty(secs(8)), "lasting", 1);
}

/// Aims at service.
#[test]
#[ignore = "long: run by `.ci/run`"]
pub fn leaders_leave_a_distant_node() {
    endure(LastingFault::DistantNode { round_trip: millis(200) });
}

/// A read through a node that is not the leader needs two round trips, which is longer than its first attempt waits.
/// Aims at service.
#[test]
fn a_cluster_that_is_slow_everywhere_serves_and_moves_no_leader() {
    endure(LastingFault::AllDistant { round_trip: millis(550) });
}

/// Aims at recovery and cost.
#[test]
#[ignore = "long: run by `.ci/run`"]
pub fn a_node_catches_up_behind_a_narrow_link() {
    endure(narrow_link(1_250_000, 4 << 20));
}

/// Aims at service.
#[test]
fn no_request_waits_for_a_frozen_leader_that_was_replaced() {
    endure(LastingFault::FrozenNode {});
}

/// Aims at service.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn greedy_scans_starve_no_small_write() {
    endure(LastingFault::GreedyScans { clients: 64 });
}

/// One corrupt page holds the rows of many small shards. Aims at recovery.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn a_needed_node_does_not_restart_for_each_shard_of_a_damaged_page() {
    let knobs = Knobs { seed: 4, keys: 20, shards: 20, ..knobs(LastingFault::DamagedFiles { nodes: 2 }) };
    must_survive(knobs, Plan::empty(secs(8)), "lasting", 1);
}

/// A follower can declare a value lost while the leader is still searching for a copy. Aims at recovery.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn no_shard_splits_beside_a_lost_value_while_repairs_are_late() {
    let knobs = Knobs::draw_lasting(33035).enduring(LastingFault::LostValues { stalls: true });
    let report = must_hold(knobs.with(Damage { delays_repairs: true }), Plan::empty(secs(4)));
    at_least(&report, "lost values that were given up", 1);
}

/// With two replicas, every commit needs the distant one. No cluster could pass, so the service check must fail.
#[test]
fn a_distant_majority_is_poor_service() {
    let far = knobs(LastingFault::DistantNode { round_trip: millis(200) });
    let knobs = Knobs { nodes: 2, prophet_nodes: 1, replicas: 2, starts: vec![secs(0); 2], ..far };
    let report = run(Options::of_plan(knobs, Plan::empty(secs(8))));
    let broken = Vec::from_iter(report.violations.iter().map(|violation| violation.invariant));
    assert_eq!(broken, [Invariant::Service], "{report}");
}

#[test]
fn the_plan_of_each_kind_can_be_saved_and_read() {
    let profile: Profile = "limits".parse().unwrap();
    let mut kinds = HashSet::new();
    for seed in 0..120 {
        let Options { knobs, plan, .. } = Options::of_profile(seed, secs(20), &profile);
        kinds.insert(std::mem::discriminant(&knobs.lasting_fault.expect("each seed has one")));
        let file = PlanFile { about: None, breaks: None, bug: None, knobs, plan };
        assert_eq!(PlanFile::parse(&file.text().unwrap()), Ok(file));
    }
    assert_eq!(kinds.len(), 15);
}

/// Commits on this disk are too fast for it to be classified as slow, but even its smallest flush takes longer than an
/// election timeout.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn a_flush_on_a_narrow_disk_causes_no_election() {
    let fault = LastingFault::NarrowDisk { bytes_per_second: NonZeroU64::new(60_000).unwrap() };
    let report = must_hold(Knobs { keys: 20, shards: 9, ..knobs(fault) }, Plan::empty(secs(8)));
    assert_eq!(report.counters.get("leaders lost beside a lasting fault"), 0, "{report}");
    assert!(report.counters.reaches("a store goes on while a sync waits behind its flush").runs > 0, "{report}");
}
