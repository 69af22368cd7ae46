//! Named scenarios for Prophet: loss of quorum, leader changes, and members that return. Each checks all invariants.

use std::collections::BTreeSet;

use crate::support::*;
use matrixkv_sim::{
    fault::{BadLinks, Degradation, Drain, Fault, Isolate, Kill, MoveKind, NewPorts, PowerLossAll, Split},
    knobs::{Knobs, Links},
    plan::Plan,
    target::Target,
    workload::Rights,
};

/// Prophet's leader is repeatedly isolated while it moves replicas, and a tenth of all envelopes are delayed. The old
/// leader's orders therefore reach shards that already follow the new leader's. Aims at consistent ranges and members,
/// and liveness.
///
/// The story `a_stale_order_is_void` checks that an order for an older membership is ignored. Executing one would do no
/// lasting harm here, since ids are never reused.
#[test]
#[ignore = "long: run by `just soak`"]
fn the_orders_of_an_old_prophet_come_late() {
    let mut void = 0;
    for seed in [46, 146, 246, 346] {
        let knobs = patient(moving(seed));
        let links = Links { late: 0.1, late_by: millis(1500), ..knobs.links };
        let late = BadLinks { kind: Degradation::Reorder, links, lasts: secs(24) };
        let plan = repeated(secs(6), millis(250), 80, |n| nth_move(n, &[MoveKind::Add, MoveKind::Remove], 5, 3));
        let lasts = knobs.election_timeout() * 3;
        let plan = plan.every(secs(7), secs(4), 5, |_| Isolate { node: Target::ProphetLeader, lasts });
        let report = must_hold(knobs, plan.with(secs(5), late));
        at_least(&report, "replicas destroyed", 3);
        void += report.counters.get("void orders");
    }
    assert!(void >= 2, "{void} void orders in all of them");
}

/// The stores of two of Prophet's three members are drained, and both members are then killed or partitioned away.
/// Although Prophet has no quorum, every key is still read and written. Aims at linearizability and liveness. Seen to
/// fail when a router consults Prophet before it trusts its cached routes.
#[test]
#[ignore = "long: run by `just soak`"]
pub fn the_data_path_goes_on_without_prophet() {
    let lasts = secs(14);
    let dead: Vec<_> = (0..2).map(|node| Fault::from(Kill { node: Target::Node(node), down: lasts })).collect();
    for (seed, away) in [(47, dead), (147, vec![Split { side: vec![0, 1], lasts }.into()])] {
        // Use many clients: those that contact a partitioned node block, and others must remain free to send requests.
        let knobs = on_nodes(6, crowd(fair(patient(moving(seed)))));
        let plan = Plan::empty(LENGTH).with_all(secs(6), [0, 1].map(|node| Drain { node, lasts: secs(22) }));
        must_hold(knobs, plan.with_all(secs(14), away).must_serve(secs(16), secs(27)));
    }
}

/// Prophet's leader is repeatedly killed or isolated. No id may be allocated twice, and no store may be marked Down as
/// a result. Aims at consistent ranges and members, and liveness.
#[test]
#[ignore = "long: run by `.ci/run`"]
pub fn prophet_changes_hands() {
    let kill = |n: u32| match n % 2 {
        0 => Fault::from(Kill { node: Target::ProphetLeader, down: millis(400) }),
        _ => Isolate { node: Target::ProphetLeader, lasts: millis(1200) }.into(),
    };
    let knobs = Knobs { store_down_time: secs(6), ..splitting(48) };
    let report = must_hold(knobs, repeated(secs(4), secs(2), 10, kill));
    assert_eq!(report.counters.get("stores declared down"), 0, "{report}");
    at_least(&report, "splits applied", 20);
}

/// The cluster has a user, and all nodes lose power. Two of them start three seconds before Prophet does: they still
/// refuse requests without a token. Aims at access control and liveness.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn strangers_stay_out() {
    let down = vec![secs(3), secs(3), secs(3), millis(100), millis(100)];
    let knobs = Knobs { has_users: true, ..patient(moving(93)) };
    let report = must_hold(knobs, repeated(secs(10), secs(7), 3, |_| PowerLossAll { down: down.clone() }));
    at_least(&report, "users added", 1);
}

/// Nodes join before, while and after a cluster gets its first user, under each security configuration. Aims at access
/// control.
#[test]
#[ignore = "long: run by `.ci/run`"]
pub fn nodes_join_around_the_first_user() {
    let mut setups = BTreeSet::new();
    for seed in 0..12 {
        let knobs = patient(moving(seed)).with(Rights { joins_around_first_user: true, ..Rights::default() });
        let report = must_hold(knobs, Plan::empty(secs(2)));
        let is_met = |setup: &&str| report.counters.get(&format!("joins around the first user: {setup}")) > 0;
        setups.extend(["Default", "TrustedNetwork", "FirstAdmin"].into_iter().filter(is_met));
    }
    assert_eq!(setups.len(), 3, "{setups:?}");
}

/// Every Prophet member except the founder has `max-replicas = 1` in its configuration file, and one of them becomes
/// leader. No shard may lose a replica, since settings are cluster-wide and replicated in Prophet's group. Aims at
/// consistent ranges and members, and liveness. Seen to fail when Prophet's leader follows its own file.
#[test]
#[ignore = "long: run by `just soak`"]
pub fn a_member_whose_file_says_one_replica_leads_prophet() {
    for seed in [61, 161] {
        let knobs = Knobs { joiners_replicas: Some(1), ..on_nodes(3, patient(moving(seed))) };
        let plan = Plan::empty(LENGTH).with(secs(10), Kill { node: Target::Node(0), down: secs(12) });
        let report = must_hold(knobs, plan);
        assert_eq!(report.counters.get("replicas destroyed"), 0, "{report}");
    }
}

/// The down-time settings drop below the store heartbeat interval, and the replica count rises and falls again, while
/// Prophet's leader is repeatedly isolated or killed. No store may be marked Down. Aims at liveness. Seen to fail when
/// a new down-time takes effect before the stores have learned of it.
#[test]
#[ignore = "long: run by `just soak`"]
pub fn settings_change_while_prophet_changes_hands() {
    for seed in [62, 162] {
        let knobs = Knobs { store_heartbeat: secs(4), ..patient(moving(seed)) };
        let task = |n: u32| match n % 2 {
            0 => Fault::from(Isolate { node: Target::ProphetLeader, lasts: millis(1200) }),
            _ => Kill { node: Target::ProphetLeader, down: millis(400) }.into(),
        };
        // Restore the long down-time last: at the end of the run a node stays down, and must not be marked Down.
        let plan = repeated(secs(7), secs(6), 4, task)
            .set(secs(8), "max-container-down-time", "3s")
            .set(secs(10), "max-replicas", "5")
            .set(secs(14), "max-container-down-time", "30m")
            .set(secs(20), "max-container-down-time", "3s")
            .set(secs(21), "max-replicas", "3")
            .set(secs(29), "max-container-down-time", "30m");
        let report = must_hold(knobs, plan);
        at_least(&report, "settings changed", 6);
        assert_eq!(report.counters.get("stores declared down"), 0, "{report}");
    }
}

/// The whole cluster is without power for longer than every down-time, and no store is marked Down because of it. Aims
/// at liveness. Seen to fail when Prophet's new leader counts heartbeats missed before its election.
#[test]
#[ignore = "long: run by `just soak`"]
fn a_long_power_cut_makes_no_store_down() {
    for seed in [54, 154] {
        let down = vec![secs(14); 5];
        let knobs = Knobs { peer_down_time: secs(6), store_down_time: secs(6), ..moving(seed) };
        let report = must_hold(knobs, Plan::empty(LENGTH).with(secs(10), PowerLossAll { down }));
        assert_eq!(report.counters.get("stores declared down"), 0, "{report}");
    }
}

/// Prophet's members, including the founder, lose their data directories one after another and return under their old
/// names, while Prophet's leader is repeatedly killed. Each rejoins with a new replica id. Aims at consistent ranges
/// and members, and liveness. Seen to fail when Prophet rejects a member that lost its data directory.
#[test]
#[ignore = "long: run by `just soak`"]
fn members_return_empty_again_and_again() {
    let knobs = Knobs { starts: vec![secs(0); 5], shards: 2, ..moving(62) };
    let mut plan = Plan::empty(secs(80));
    for n in 0..4 {
        let (node, at) = (n as usize % 3, secs(8 + 13 * n));
        // The first attempt may come before the cluster is fully replicated.
        for at in [at, at + secs(4)] {
            plan = plan.with(at, empty_folder(node));
        }
        plan = plan.with(at + millis(2500), Kill { node: Target::ProphetLeader, down: millis(400) });
    }
    let report = must_hold(knobs, plan);
    at_least(&report, "members that came back as another one", 3);
}

/// Nodes restart on different ports, first one at a time and then all at once. Prophet's members send their addresses
/// with each message, and contact the addresses in `join` while they know no leader. Otherwise members that have all
/// moved would never elect a leader again, and no store would learn the others' addresses. Aims at linearizability and
/// liveness.
#[test]
#[ignore = "long: run by `just soak`"]
pub fn nodes_come_back_at_other_ports() {
    let down = secs(1);
    for seed in [63, 163] {
        // Use short elections, so that Prophet has a leader again before the next node moves.
        let knobs = Knobs { tick: millis(50), election_ticks: 10, ..patient(moving(seed)) };
        let plan = repeated(secs(8), secs(3), 5, |n| NewPorts { node: Some(Target::Node(n as usize)), down });
        let report = must_hold(knobs, plan.with(secs(23), NewPorts { node: None, down }));
        at_least(&report, "fault new-ports", 6);
    }
}

/// The last peer starts long after the others, while clients try to write. The cluster must not bootstrap without it,
/// and no write may succeed before full replication. Then the founder loses its data directory, and rejoins its
/// cluster.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn peers_wait_for_each_other_and_for_replicas() {
    let starts = vec![secs(1), millis(0), secs(6), millis(0)];
    let knobs = Knobs { has_peers: true, nodes: 4, starts, clients: 4, ..moving(5) };

    let report = must_hold(knobs, Plan::empty(secs(40)).with(secs(16), empty_folder(0)));
    at_least(&report, "members that came back as another one", 1);
}
