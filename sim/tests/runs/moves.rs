//! Named scenarios in which replicas are added and removed. Each checks all invariants, and that its fault was
//! injected.

use std::time::Duration;

use crate::support::*;
use matrixkv_sim::{
    check::Moment,
    fault::{
        BadLinks, Degradation, Drain, Fault, Isolate, Kill, Move, MoveKind, NodeFault, PowerLoss, PowerLossAll, SplitAt,
    },
    knobs::{Knobs, LONG_DOWN_TIME, Links},
    plan::{Plan, Profile},
    run::Options,
    script::{Act, Step},
    target::Target,
    workload::{Placement, placement::PlacementChange},
};

const MOVES: [MoveKind; 3] = [MoveKind::Leader, MoveKind::Add, MoveKind::Remove];

/// Returns a plan that drains node 4 until second `at`, so that learners are added to its store right afterwards.
fn learners_come_to_node_4(at: u64) -> Plan {
    Plan::empty(LENGTH).with(secs(at - 6), Drain { node: 4, lasts: secs(6) })
}

/// A store that is receiving learners is killed partway through the first snapshot, and then another store is killed.
/// Each shard still has a majority of its voters, so every key is still read and written. Aims at liveness. Seen to
/// fail when a learner is promoted before it has caught up.
#[test]
#[ignore = "long: run by `just soak`"]
fn a_learner_dies_before_it_has_caught_up() {
    let dies = at_moment(Moment::Receiving, secs(0), NodeFault::Kill, secs(14));
    for seed in [40, 140] {
        let plan = learners_come_to_node_4(13)
            .with(secs(13), dies.clone())
            .with(secs(16), Kill { node: Target::Node(3), down: secs(11) })
            .must_serve(secs(18), secs(27));
        // Several keys per shard, each in a chunk of its own, so that the first chunk completes no snapshot.
        let knobs = Knobs { shards: 3, chunk_bytes: 64, value_bytes_max: 200, ..fair(patient(moving(seed))) };
        let report = must_hold(knobs, plan);
        at_least(&report, "learners killed", 1);
    }
}

/// All but one of a shard's replicas are removed in quick succession, including its leaders. Aims at election safety
/// and liveness. Transferring leadership before the removal was not seen to matter here, because the leader announces
/// the commit of its removal before it is destroyed.
#[test]
#[ignore = "long: run by `just soak`"]
fn leaders_are_removed() {
    let remove = |n: u32| Move { what: MoveKind::Remove, group: u64::from(n / 5), node: n as usize % 5 };
    let plan = repeated(secs(8), millis(250), 60, remove);
    for seed in [41, 141] {
        let report = must_hold(moving(seed), plan.clone());
        assert!(report.counters.faults("remove-replica") >= 15, "{report}");
    }
}

/// Replicas are removed from a store and added back while it is isolated. No removed replica may come back, vote, or
/// linger. Aims at election safety, durability and liveness.
#[test]
#[ignore = "long: run by `just soak`"]
fn removed_replicas_are_gone_whatever_they_heard() {
    let mut plan = Plan::empty(LENGTH);
    for n in 0..8 {
        let (node, group) = (n as usize % 5, n);
        plan = plan.with(secs(6 + 2 * n), Move { what: MoveKind::Remove, group, node });
        plan = plan.with(millis(6050 + 2000 * n), Isolate { node: Target::Node(node), lasts: millis(1500) });
        plan = plan.with(millis(7700 + 2000 * n), Move { what: MoveKind::Add, group, node });
    }
    for seed in [43, 143] {
        let knobs = moving(seed);
        // Delay messages, so that a removal notice reaches the store when it already has a new replica of the shard.
        let links = Links { late: 0.2, late_by: secs(2), ..knobs.links };
        let plan = plan.clone().with(secs(6), BadLinks { kind: Degradation::Reorder, links, lasts: secs(20) });
        let report = must_hold(knobs, plan);
        at_least(&report, "replicas destroyed", 4);
        at_least(&report, "replicas where one was destroyed", 2);
        at_least(&report, "messages of removed replicas", 2);
    }
}

/// Two of the three replicas of every shard are replaced, and all nodes lose power in between, again and again. Aims at
/// election safety and durability. Seen to fail when a replica forgets at a restart which membership it had applied.
#[test]
#[ignore = "long: run by `just soak`"]
pub fn two_of_three_replicas_are_replaced() {
    for seed in [42, 142] {
        let plan = Plan::empty(LENGTH).with_all(secs(8), [0, 1].map(|node| Drain { node, lasts: secs(12) }));
        let outage = |n: u32| PowerLossAll { down: vec![millis(200) + millis(100) * n; 5] };
        let report = must_hold(patient(moving(seed)), plan.every(millis(8400), millis(1700), 6, outage));
        at_least(&report, "replicas destroyed", 6);
    }
}

/// A store is isolated while learners are being added to it, until it is marked Down and they are removed. Learners
/// never vote and there is no election, but they must still be destroyed when the store returns. Aims at liveness.
#[test]
#[ignore = "long: run by `.ci/run`"]
pub fn a_learner_is_removed_while_it_is_away() {
    for seed in [44, 144] {
        let plan = learners_come_to_node_4(12)
            .every(millis(12_050), millis(40), 10, |_| Isolate { node: Target::Node(4), lasts: millis(20) })
            .with(millis(12_400), Isolate { node: Target::Node(4), lasts: secs(8) });
        let report = must_hold(moving(seed), plan);
        at_least(&report, "replicas destroyed", 3);
    }
}

/// Stores are spread over three zones, and both stores of one zone are killed. Each shard has two voters in the other
/// zones, so every key is still read and written. Aims at liveness and linearizability. Seen to fail when placement
/// ignores zones.
#[test]
#[ignore = "long: run by `just soak`"]
pub fn a_zone_dies() {
    for seed in [401, 402] {
        let knobs = Knobs { zones: 3, ..on_nodes(6, fair(patient(moving(seed)))) };
        let kills = [1, 4].map(|node| Kill { node: Target::Node(node), down: secs(14) });
        must_hold(knobs, Plan::empty(LENGTH).with_all(secs(14), kills).must_serve(secs(16), secs(27)));
    }
}

/// A store is killed or loses power, stays down until its replicas are rebuilt elsewhere, and returns. Its replaced
/// replicas are destroyed without any election, and the store is used again. Aims at liveness, consistent ranges and
/// members. Seen to fail when neither peers nor Prophet notify a removed replica.
#[test]
#[ignore = "long: run by `just soak`"]
pub fn a_store_returns_after_it_was_replaced() {
    for (seed, node) in [(45, 4), (46, 3), (47, 0)] {
        let down = secs(12);
        let fault = match seed {
            46 => Fault::from(PowerLoss { node: Target::Node(node), down }),
            _ => Kill { node: Target::Node(node), down }.into(),
        };
        let report = must_hold(moving(seed), Plan::empty(LENGTH).with(secs(8), fault));
        at_least(&report, "stores declared down", 1);
        at_least(&report, "replicas destroyed", 2);
    }
}

/// No replica asks Prophet whether it is still a member, so a replaced replica learns of its removal from its peers
/// alone. (In `a_learner_is_removed_while_it_is_away` it learns from Prophet alone.) Aims at liveness, consistent
/// ranges and members. Seen to fail when peers do not report the removal.
#[test]
#[ignore = "long: run by `just soak`"]
pub fn peers_notify_a_replica_that_was_replaced() {
    for (seed, node) in [(245, 4), (246, 3)] {
        let knobs = Knobs { membership_check: LONG_DOWN_TIME, ..moving(seed) };
        // A node checks its memberships with Prophet at startup, so isolate this one instead of killing it.
        let away = Isolate { node: Target::Node(node), lasts: secs(12) };
        let report = must_hold(knobs, Plan::empty(LENGTH).with(secs(8), away));
        at_least(&report, "stores declared down", 1);
        at_least(&report, "replicas destroyed", 2);
        // The cluster must converge long before the first membership check.
        assert!(report.counters.get("convergence in ms") < 60_000, "{report}");
    }
}

/// Splits, moves of replicas and leaders, a drain, kills and a late store, all at once.
#[test]
#[ignore = "long: run by `just soak`"]
fn everything_moves_at_once() {
    let mut plan = repeated(secs(4), millis(400), 40, |n| nth_move(n, &MOVES, 7, 1));
    for n in 0..8 {
        plan = plan.with(secs(5 + n), SplitAt { key: 2 * n as usize + 1 });
        plan = plan.with(secs(5 + 2 * n), Kill { node: Target::Leader(n), down: millis(700) });
    }
    plan = plan.with(secs(9), Drain { node: 1, lasts: secs(10) });
    let mut knobs = splitting(49);
    knobs.starts[4] = secs(8);
    let report = must_hold(knobs, plan);
    at_least(&report, "replicas destroyed", 5);
    assert!(report.counters.faults("transfer-leader") > 3, "{report}");
}

/// Half of the clients export a shard again and again, page by page, and the others write to it, while its replicas and
/// its leadership move and it splits. Aims at linearizability.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn exports_go_on_while_replicas_move() {
    let plan = repeated(secs(5), millis(400), 30, |n| nth_move(n, &MOVES, 0, 1));
    let asks = |client: usize| {
        let step = |n: usize| {
            let (act, key) = if client < 4 { (Act::Export, 0) } else { (Act::Set(40), (7 * client + n) % 20) };
            let rest = if n == 0 { secs(3) } else { Duration::ZERO };
            Step { rest, think: millis(25), node: (client + n) % 5, act, key }
        };
        (0..400).map(step).collect()
    };
    let plan = plan.with(secs(12), SplitAt { key: 10 }).with_scripts(8, asks);
    let report = must_hold(Knobs { shard_capacity: 64 << 20, ..splitting(53) }, plan);
    at_least(&report, "exports done", 100);
    at_least(&report, "later pages of exports", 100);
}

/// Two stores go down and return. Their replicas could not be replaced in the meantime, so they resume. Aims at
/// durability and liveness. Seen to fail when Prophet tells the replicas of a store that is Down that they are removed.
#[test]
#[ignore = "long: run by `.ci/run`"]
pub fn replicas_that_were_not_replaced_resume() {
    let knobs = on_nodes(4, moving(55));
    let kills = [2, 3].map(|node| Kill { node: Target::Node(node), down: secs(8) });
    let report = must_hold(knobs, Plan::empty(LENGTH).with_all(secs(10), kills));
    at_least(&report, "stores declared down", 2);
}

/// Runs the first seeds of the scenario `placement` that make this `change`.
fn check_placement(change: PlacementChange) {
    let runs = (0..).map(|seed| Options::of_profile(seed, matrixkv_sim::plan::LENGTH, &Profile::focused()));
    for run in runs.filter(|run| run.knobs.get::<Placement>().placement_change == change).take(6) {
        at_least(&must_hold(run.knobs, run.plan), "placements judged", 1);
    }
}

/// Shards accept writes again when some stores run out of space, however full the other disks are.
#[test]
#[ignore = "long: run by `just soak`"]
pub fn placement_follows_disk_space() {
    check_placement(PlacementChange::NoSpace);
}

/// Nearly empty shards are spread evenly, and stay where they are.
#[test]
#[ignore = "long: run by `just soak`"]
fn placement_ignores_small_writes() {
    check_placement(PlacementChange::SmallWrites);
}
