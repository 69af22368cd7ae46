//! Named scenarios of replicas that go out of service one by one: damaged at rest, or caught in a contradiction. The
//! other shards of the store go on, and the shard has three healthy voters in the end.

use std::time::Duration;

use matrixkv_sim::{
    fault::{Broken, Damage},
    knobs::{Knobs, LONG_DOWN_TIME, Transport},
    plan::Plan,
    record::{DONE, REFUSED, UNKNOWN},
    run::{Options, Report},
    target::Target,
};

use crate::support::passes;

const LENGTH: Duration = Duration::from_secs(40);

/// No shard splits, no silent store or replica counts as down, and clients leave hardly any pause.
fn calm(seed: u64, nodes: usize) -> Knobs {
    Knobs {
        nodes,
        replicas: 3,
        large_value_bytes: 0,
        starts: vec![Duration::ZERO; nodes],
        clients: 8,
        keys: 24,
        shards: 6,
        shard_capacity: 64 << 20,
        think_max: Duration::from_millis(40),
        peer_down_time: LONG_DOWN_TIME,
        store_down_time: LONG_DOWN_TIME,
        transport: Transport::Datagrams,
        // An old cluster refuses requests that it does not know.
        old_builds: false,
        workloads: Default::default(),
        prophet_nodes: 3,
        ..Knobs::draw_plain(seed)
    }
}

fn damage_at(seconds: u64, node: usize, group: u64, what: Broken) -> Plan {
    Plan::empty(LENGTH).with(Duration::from_secs(seconds), Damage { node: Target::Node(node), group, what })
}

/// All invariants hold, the replica was damaged and destroyed, and hardly a request failed for it: all other shards are
/// served meanwhile, and so is this one by its other replicas.
fn must_heal(knobs: Knobs, plan: Plan) -> Report {
    let report = passes(Options::of_plan(knobs, plan));
    assert!(report.counters.faults("damage") == 1, "{report}");
    assert!(report.counters.get("replicas quarantined") >= 1, "{report}");
    assert!(report.counters.get("replicas destroyed") >= 1, "{report}");
    let [done, refused, unknown] = [DONE, REFUSED, UNKNOWN].map(|name| report.counters.get(name));
    assert!(done > 20 * (refused + unknown), "{done} done, {refused} refused, {unknown} unknown\n{report}");
    report
}

/// Another store takes the place of a replica that is damaged, whatever is damaged of it. Seen to fail when Prophet's
/// checker does not count a quarantined replica as one in trouble.
#[test]
#[ignore = "long: run by `just soak`"]
fn a_damaged_replica_is_replaced_on_another_store() {
    for (seed, node, what) in
        [(81, 0, Broken::Entry), (82, 3, Broken::Contradiction), (83, 1, Broken::Row), (87, 2, Broken::Field)]
    {
        must_heal(calm(seed, 5), damage_at(15, node, seed, what));
    }
}

/// Where every store has a replica already, the damaged one goes first and its store gets a new one. Seen to fail when
/// a store does not destroy a replica whose group does not run.
#[test]
#[ignore = "long: run by `just soak`"]
fn a_damaged_replica_is_made_anew_on_its_own_store() {
    for (seed, what) in [(84, Broken::Entry), (85, Broken::Contradiction), (86, Broken::Row)] {
        must_heal(calm(seed, 3), damage_at(15, seed as usize % 3, seed, what));
    }
}

/// The other replicas of a quiet shard do not know at once that one is out of service: the shard only seems fully
/// replicated. Nothing else is damaged before it is replaced, so that no shard loses two replicas. Seen to fail
/// (panicked) when the simulator relies on the nodes' reports alone.
#[test]
#[ignore = "long: run by `just soak`"]
fn nothing_is_damaged_while_a_damaged_replica_is_not_replaced() {
    for seed in 87..90 {
        let knobs = Knobs { clients: 2, think_max: Duration::from_secs(4), ..calm(seed, 5) };
        let plan = (0..20).fold(Plan::empty(LENGTH), |plan, n| {
            let damage = Damage { node: Target::Node(4), group: n, what: Broken::Row };
            plan.with(Duration::from_secs(14) + Duration::from_millis(700) * n as u32, damage)
        });
        let report = passes(Options::of_plan(knobs, plan));
        assert!(report.counters.faults("damage") >= 2, "{report}");
    }
}
