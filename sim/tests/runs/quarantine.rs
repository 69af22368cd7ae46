//! Named scenarios in which individual replicas are quarantined, because they are corrupt on disk or in an inconsistent
//! state. The store's other shards keep serving, and the affected shard ends up with three healthy voters.

use matrixkv_sim::{
    fault::{Broken, Damage},
    knobs::{Knobs, Transport},
    plan::Plan,
    record::{DONE, REFUSED, UNKNOWN},
    run::{Options, Report},
    target::Target,
};

use crate::support::*;

/// Returns knobs under which no shard splits, no silent store or replica is declared down, and clients hardly pause.
fn calm(seed: u64, nodes: usize) -> Knobs {
    Knobs {
        replicas: 3,
        large_value_bytes: 0,
        clients: 8,
        keys: 24,
        shards: 6,
        shard_capacity: 64 << 20,
        think_max: millis(40),
        transport: Transport::Datagrams,
        // A cluster at an old version rejects requests that it does not know.
        old_builds: false,
        workloads: Default::default(),
        prophet_nodes: 3,
        ..on_nodes(nodes, patient(Knobs::draw_plain(seed)))
    }
}

fn damage_at(seconds: u64, node: usize, group: u64, what: Broken) -> Plan {
    Plan::empty(LENGTH).with(secs(seconds), Damage { node: Target::Node(node), group, what })
}

/// Asserts that all invariants hold, that the replica was corrupted, quarantined and destroyed, and that few requests
/// failed. All other shards keep serving meanwhile, and so does the affected one through its other replicas.
fn must_heal(knobs: Knobs, plan: Plan) -> Report {
    let report = passes(Options::of_plan(knobs, plan));
    assert!(report.counters.faults("damage") == 1, "{report}");
    assert!(report.counters.get("replicas quarantined") >= 1, "{report}");
    assert!(report.counters.get("replicas destroyed") >= 1, "{report}");
    let [done, refused, unknown] = [DONE, REFUSED, UNKNOWN].map(|name| report.counters.get(name));
    assert!(done > 20 * (refused + unknown), "{done} done, {refused} refused, {unknown} unknown\n{report}");
    report
}

/// A corrupt replica is replaced on another store, for each kind of corruption. Seen to fail when Prophet's checker
/// does not treat a quarantined replica as unhealthy.
#[test]
#[ignore = "long: run by `just soak`"]
fn a_damaged_replica_is_replaced_on_another_store() {
    for (seed, node, what) in
        [(81, 0, Broken::Entry), (82, 3, Broken::Contradiction), (83, 1, Broken::Row), (87, 2, Broken::Field)]
    {
        must_heal(calm(seed, 5), damage_at(15, node, seed, what));
    }
}

/// If every store already has a replica, the corrupt one is removed first, and its store then gets a new one. Seen to
/// fail when a store does not destroy a replica whose Raft group is not running.
#[test]
#[ignore = "long: run by `just soak`"]
fn a_damaged_replica_is_made_anew_on_its_own_store() {
    for (seed, what) in [(84, Broken::Entry), (85, Broken::Contradiction), (86, Broken::Row)] {
        must_heal(calm(seed, 3), damage_at(15, seed as usize % 3, seed, what));
    }
}

/// The other replicas of a quiesced shard do not learn at once that one is quarantined, so the shard still appears
/// fully replicated. The simulator must corrupt nothing else until that replica is replaced, so that no shard loses
/// two. Seen to fail, with a panic, when the simulator relies on the nodes' reports alone.
#[test]
#[ignore = "long: run by `just soak`"]
fn nothing_is_damaged_while_a_damaged_replica_is_not_replaced() {
    for seed in 87..90 {
        let knobs = Knobs { clients: 2, think_max: secs(4), ..calm(seed, 5) };
        let damage = |n: u32| Damage { node: Target::Node(4), group: n.into(), what: Broken::Row };
        let plan = repeated(secs(14), millis(700), 20, damage);
        let report = passes(Options::of_plan(knobs, plan));
        assert!(report.counters.faults("damage") >= 2, "{report}");
    }
}
