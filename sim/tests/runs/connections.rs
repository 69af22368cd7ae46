//! Connections and routes heal by themselves. Each fault of names or of one link comes again at the end of its run,
//! where its bound is judged.

use std::{collections::BTreeSet, time::Duration};

use crate::support::{at_least, everywhere, millis, must_hold, must_hold_recorded, secs};
use matrixkv_sim::{
    fault::{BadNames, Configure, CutLink, Fault, NamesDo, Pause, WrongAddress},
    history::{Function, Outcome, operations},
    knobs::{Knobs, Links, Mix, Transport},
    plan::Plan,
    target::Target,
    world::Advertised,
};

/// Three nodes, each with a replica of each shard, and few requests.
fn small(seed: u64, transport: Transport) -> Knobs {
    let knobs = Knobs { nodes: 3, starts: vec![secs(0); 3], replicas: 3, zones: 0, shards: 3, ..everywhere(seed) };
    Knobs { clients: 2, think_max: millis(500), tick: millis(100), heartbeat_ticks: 3, transport, ..knobs }
}

fn heals(knobs: Knobs, fault: impl Into<Fault>) {
    let report = must_hold(knobs, Plan::empty(secs(12)).with(secs(6), fault));
    at_least(&report, "faults of connections that healed in time", 1);
}

fn names(kind: NamesDo) -> BadNames {
    BadNames { kind, nodes: vec![0, 1, 2], lasts: secs(2) }
}

/// All nodes restart with each other's addresses, and the names follow two seconds later. Seen to fail with the planted
/// bug `keep-wrong-peer`.
#[test]
pub fn names_lead_to_the_wrong_nodes() {
    heals(small(70, Transport::Streams), names(NamesDo::Swap));
    heals(small(71, Transport::Datagrams), names(NamesDo::Swap));
}

/// Each look-up takes longer than a connect may. Seen to fail with the planted bug `wait-for-slow-name`.
#[test]
pub fn the_first_name_server_is_dead() {
    heals(small(72, Transport::Streams), names(NamesDo::Slow));
}

/// A node is cut off from Prophet's leader, and each envelope may arrive twice. Seen to fail with the planted bug
/// `never-forward`.
#[test]
pub fn one_link_is_cut() {
    let knobs = small(73, Transport::Datagrams);
    let knobs = Knobs { links: Links { duplicate: 0.3, ..knobs.links }, ..knobs };
    heals(knobs, CutLink { node: Target::ProphetLeader, other: 1, lasts: secs(3) });
}

#[test]
#[ignore = "long: run by `just soak`"]
fn each_fault_of_connections_heals_in_both_networks() {
    for (seed, transport) in [(74, Transport::Streams), (75, Transport::Datagrams)] {
        for kind in [NamesDo::Lag, NamesDo::Fail, NamesDo::Slow] {
            heals(small(seed, transport), names(kind));
        }
        for address in [Advertised::Raft, Advertised::Client] {
            heals(small(seed, transport), WrongAddress { node: Target::Node(1), address, lasts: secs(3) });
        }
        heals(small(seed, transport), CutLink { node: Target::Leader(1), other: 2, lasts: secs(3) });
    }
}

/// A shard grows from one replica to three, and then its first node stands still. The nodes without a replica know no
/// other one, and no read corrects their route.
#[test]
#[ignore = "long: run by `just soak`"]
fn a_frozen_node_is_the_only_one_in_a_route() {
    let knobs = Knobs { nodes: 5, starts: vec![secs(0); 5], ..small(76, Transport::Datagrams) };
    let knobs = Knobs { replicas: 1, shards: 1, mix: Mix::Writes, clients: 16, ..knobs };
    let grow = Configure { key: "max-replicas".into(), value: "3".into(), is_invalid: false };
    let plan = Plan { heal_at: secs(26), ..Plan::empty(secs(28)) }.with(secs(8), grow);
    let report = must_hold_recorded(knobs, plan.with(secs(14), Pause { node: Target::Leader(1), lasts: secs(12) }));
    let history = &report.recorded.as_ref().expect("it was recorded").history;
    let writes = operations(history).expect("clients write a sound history").into_iter().filter(|write| {
        // The frozen node answers its waiting requests when it wakes up.
        let is_late = write.return_time.is_some_and(|at| (secs(20)..secs(25)).contains(&Duration::from_nanos(at)));
        is_late && write.f == Function::Set && write.outcome == Outcome::Done
    });
    let nodes: BTreeSet<_> = writes.map(|write| write.node).collect();
    assert_eq!(nodes.len(), 4, "only {nodes:?} take writes: {report}");
}
