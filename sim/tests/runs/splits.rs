//! Named scenarios of splits and of log compaction. Each checks all invariants, and that its fault was injected.

use std::time::Duration;

use crate::support::*;
use matrixkv_sim::{
    check::Moment,
    fault::{BadLinks, CutPair, Degradation, Fault, Isolate, Kill, MoveKind, NodeFault, SplitAt},
    knobs::{Knobs, Links},
    plan::Plan,
    target::Target,
};

/// The log is compacted past a follower that was down, on links that lose every fifth envelope. Every replica must
/// catch up in the end. Aims at liveness. Seen to fail when a lost snapshot is not sent again.
#[test]
#[ignore = "long: run by `.ci/run`"]
pub fn a_follower_that_the_log_has_left_behind() {
    let knobs = Knobs { compact_threshold: 4, ..patient(moving(34)) };
    let links = Links { loss: 0.2, ..knobs.links };
    let plan = repeated(secs(8), secs(3), 7, |n| Kill { node: Target::Node(n as usize % 4), down: secs(2) });
    let lossy = BadLinks { kind: Degradation::Loss, links, lasts: secs(25) };
    let report = must_hold(knobs, plan.with(secs(5), lossy));
    at_least(&report, "snapshots installed", 20);
}

/// Under load, leaders are repeatedly killed after proposing a split, while it commits, and after applying it. Aims at
/// consistent ranges and members, linearizability and durability.
#[test]
#[ignore = "long: run by `just soak`"]
pub fn leaders_die_while_their_shards_split() {
    let moments = [Moment::Proposed, Moment::Applied];
    let kill = |n: u32| {
        at_moment(moments[n as usize % 2], Duration::from_micros(400 << (n % 8)), NodeFault::Kill, millis(500))
    };
    for seed in [35, 135] {
        // Use enough keys that shards keep splitting until the end of the run.
        let knobs = Knobs { keys: 80, ..splitting(seed) };
        let report = must_hold(knobs, repeated(millis(3500), millis(900), 14, kill));
        at_least(&report, "splits applied", 30);
        assert!(report.counters.faults("at-moment") >= 8, "{report}");
    }
}

/// Followers are repeatedly killed or isolated while their shards split, and a third of all envelopes are delayed. They
/// learn of shrunken parent shards and unknown child shards through entries and snapshots, in any order. Aims at
/// consistent ranges and members, and identical replicas. Seen to fail when a replica is created while another one
/// still holds its keys.
#[test]
#[ignore = "long: run by `just soak`"]
fn shards_split_while_a_follower_is_away() {
    for seed in [36, 136] {
        let knobs = Knobs { compact_threshold: 4, ..patient(splitting(seed)) };
        let links = Links { late: 0.3, late_by: millis(200), ..knobs.links };
        let late = BadLinks { kind: Degradation::Reorder, links, lasts: secs(25) };
        let plan = repeated(secs(3), millis(1500), 14, |n| match n % 3 {
            0 => Fault::from(Kill { node: Target::Node(n as usize % 5), down: millis(1800) }),
            _ => Isolate { node: Target::Node(n as usize % 5), lasts: millis(1300) }.into(),
        });
        let report = must_hold(knobs, plan.with(secs(3), late));
        at_least(&report, "splits applied", 20);
        at_least(&report, "snapshots installed", 10);
        at_least(&report, "messages for missing replicas", 10);
    }
}

/// Every node cached its routes before any split; then leaders change, and links between pairs of nodes are cut. Stale
/// routes therefore point to the old shard's leader, which sees none of the writes to the new shard. Aims at
/// linearizability.
#[test]
#[ignore = "long: run by `just soak`"]
pub fn stale_routes_everywhere() {
    for seed in [37, 137] {
        let transfer = |n| nth_move(n, &[MoveKind::Leader], 3, 1);
        let cut = |n: usize| CutPair { a: n % 5, b: (n + 1 + n / 5 % 4) % 5, lasts: millis(1100) };
        let plan = repeated(millis(2500), millis(250), 60, transfer);
        let plan = plan.every(millis(2500), millis(500), 24, |n| cut(n as usize));
        let report = must_hold(Knobs { think_max: millis(200), ..crowd(splitting(seed)) }, plan);
        at_least(&report, "shards at the end", 10);
        at_least(&report, "requests for old ranges", 10);
    }
}

/// Shards split in quick succession while their replicas are added and removed, and messages are delayed and
/// duplicated. Aims at consistent ranges and members. Seen to fail when a destroyed replica leaves no tombstone.
#[test]
#[ignore = "long: run by `just soak`"]
pub fn splits_in_quick_succession_while_replicas_move() {
    let knobs = splitting(38);
    let links = Links { late: 0.2, late_by: millis(1500), duplicate: 0.3, ..knobs.links };
    let late = BadLinks { kind: Degradation::Reorder, links, lasts: secs(24) };
    let plan = repeated(secs(4), millis(150), 80, |n| nth_move(n, &[MoveKind::Add, MoveKind::Remove], 7, 3));
    let plan = plan.every(millis(4500), millis(700), 10, |n| SplitAt { key: 2 * n as usize });
    let report = must_hold(knobs, plan.with(secs(5), late));
    at_least(&report, "splits applied", 30);
    at_least(&report, "replicas destroyed", 10);
}

/// A leader accepts reads while a split is in flight, and its disk stalls while it applies the split. Meanwhile another
/// replica leads the new shard and writes to it, while the old shard has no new leader yet. Only then do the reads
/// execute. Aims at linearizability.
#[test]
#[ignore = "long: run by `just soak`"]
pub fn a_read_waits_while_its_shard_is_split() {
    for seed in 390..392 {
        let quick = crowd(splitting(seed));
        let knobs = Knobs { tick: millis(40), election_ticks: 8, request_deadline: secs(5), ..quick };
        let election = knobs.election_timeout();
        let stall = |n: u32| {
            let lasts = election * (11 + n % 8) / 10;
            at_moment(Moment::Proposed, Duration::from_micros(100) * (n % 4), NodeFault::DiskStall, lasts)
        };
        let report = must_hold(knobs, repeated(secs(2), millis(600), 24, stall));
        assert!(report.counters.faults("at-moment") >= 4, "{report}");
    }
}

/// Of two faults that wait for a probe, only the one whose probe is reached is injected.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn a_node_is_killed_at_a_probe_of_its_split() {
    let kill_at = |probe: &str| at_probe(probe, NodeFault::Kill, secs(1));
    let plan =
        Plan::empty(secs(16)).with(secs(0), kill_at("the proposer of a split leads the new shard without an election"));
    let report = must_hold(splitting(1), plan.with(secs(0), kill_at("a node sets its damaged files aside")));
    assert_eq!(report.counters.get("fault at-probe"), 1, "{report}");
}
