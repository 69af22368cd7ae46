//! Liveness scenarios: a permanently faulty minority must not keep the other nodes from serving.

use std::time::Duration;

use crate::support::*;
use matrixkv::types::{ShardId, TraceEvent};
use matrixkv_sim::{
    fault::Isolate,
    knobs::{KeyShape, Knobs, LastFault, Links},
    plan::{Failing, Plan},
    target::Target,
};

/// When the faults begin.
const FROM: Duration = Duration::from_secs(20);

/// How long the faults last.
const HOUR: Duration = Duration::from_secs(3600);

/// Every key must be read and written in each window of this length.
const STRETCH: Duration = Duration::from_secs(30);

/// The faulty nodes; one is also a member of Prophet. Each shard has a replica on all five nodes.
const MINORITY: [usize; 2] = [2, 4];

/// For a whole hour, two of five nodes are in turn unable to receive, unable to send, and slow. Every key must be read
/// and written throughout, by clients that also send requests to the faulty nodes. The deadlines are generous, and any
/// of several mechanisms is enough to meet them; the scenarios below, and that of the deaf node in `crashes.rs`, have
/// tighter ones. Aims at liveness.
#[test]
#[ignore = "takes a minute: run by `just soak`"]
fn two_of_five_are_faulty_for_an_hour() {
    let knobs = Knobs { think_max: millis(500), ..everywhere(52) };
    let turns = [[Failing::Deaf, Failing::Mute], [Failing::Mute, Failing::Slow], [Failing::Slow, Failing::Deaf]];
    let turn = HOUR / turns.len() as u32;
    let heal_at = FROM + HOUR;
    let mut plan = Plan { heal_at, end_at: heal_at + secs(20), ..Plan::empty(HOUR) };
    for (failures, n) in turns.iter().zip(0..) {
        for (faulty, node) in failures.iter().zip(MINORITY) {
            plan = plan.fail_for_good(&knobs, node, *faulty, FROM + turn * n, turn);
        }
    }
    for n in 0..HOUR.as_secs() / STRETCH.as_secs() {
        let from = FROM + STRETCH * n as u32;
        plan = plan.must_serve(from, from + STRETCH);
    }
    let report = must_survive(knobs, plan, "cut-one-way", 16);
    at_least(&report, "fault bad-link", 16);
}

/// Requests are rare, so shards are quiesced most of the time. A follower's store is isolated, and then a leader's
/// store. The remaining replicas must still quiesce, notice the loss of their leader although no shard ticks, and elect
/// a new one, so that every key is read and written. The isolated store must have all data in the end. Aims at liveness
/// and linearizability. Seen to fail when neither a lost store nor a request wakes a follower; either is enough.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn quiet_shards_miss_their_leader() {
    for seed in [61, 161] {
        let knobs = Knobs { quiet_after_ticks: 2, clients: 24, think_max: secs(2), ..everywhere(seed) };
        let cut = |node, lasts| Isolate { node, lasts };
        let plan = Plan::empty(secs(40))
            .with(secs(8), cut(Target::Node(4), secs(20)))
            .with(secs(14), cut(Target::Leader(seed), secs(14)))
            .must_serve(secs(17), secs(28));
        let report = must_survive(knobs, plan, "cut-leader", 1);
        at_least(&report, "leaders that went quiet", 50);
    }
}

/// A node that leads many quiesced shards becomes slow, and a single client sends an occasional request. When one
/// leader on the store steps down, all the others check their quorums and step down too. Seen to fail when each leader
/// checks only once it gets a request.
#[test]
#[ignore = "takes a minute: run by `just soak`"]
fn quiet_leaders_of_a_slow_node_give_up_together() {
    let (mut first, mut together) = (0, 0);
    for seed in 70..98 {
        let knobs =
            Knobs { clients: 1, shards: 40, keys: 40, shard_capacity: 64 << 20, ..on_nodes(5, patient(busy(seed))) };
        let knobs = Knobs { tick: millis(60), election_ticks: 13, quiet_after_ticks: 2, ..knobs };
        let knobs = Knobs { think_max: secs(4), skew: 1, key_shape: KeyShape::Short, ..knobs };
        let plan = Plan { heal_at: secs(55), end_at: secs(60), ..Plan::empty(secs(60)) };
        let plan = plan.fail_for_good(&knobs, 2, Failing::Slow, secs(20), secs(35));
        let report = must_hold_recorded(knobs, plan);
        let recording = &report.recorded.as_ref().expect("it was recorded").recording;
        let is_shards =
            |event: &TraceEvent| matches!(event, TraceEvent::SteppedDown { shard, .. } if *shard != ShardId::METADATA);
        let gave_up = recording.trace_events.iter().filter(|(_, node, event)| *node == 2 && is_shards(event));
        let gave_up: Vec<u64> = gave_up.map(|(at, ..)| *at).collect();
        // A later step-down has a different cause.
        let Some(began) = gave_up.first().filter(|at| **at < 35_000_000_000) else { continue };
        first += 1;
        together += gave_up.iter().filter(|at| **at - began < 4_000_000_000).count() - 1;
    }
    assert!(first >= 3 && together >= 2 * first, "{together} of the others within 4 s, in {first} runs");
}

/// A node that leads shards, and in one case Prophet, becomes slow: its messages take longer than an election timeout,
/// but keep arriving. It steps down and is not made leader again, and every key is read and written meanwhile. A
/// follower may campaign before the first delayed message arrives, so step-downs are counted over several runs. Aims at
/// liveness. Seen to fail when leaders do not count their heartbeat rounds.
#[test]
#[ignore = "takes a minute: run by `just soak`"]
fn a_slow_leader_gives_up() {
    let mut gave_up = 0;
    for seed in 60..66 {
        let knobs = Knobs { think_max: millis(100), ..everywhere(seed) };
        let plan = Plan::empty(secs(60)).fail_for_good(&knobs, seed as usize % 3, Failing::Slow, secs(10), secs(35));
        let plan = (0..3).fold(plan, |plan, n| plan.must_serve(secs(15 + 10 * n), secs(25 + 10 * n)));
        let report = must_survive(knobs, plan, "bad-link", 8);
        gave_up += report.counters.get("leaders that gave up");
    }
    assert!(gave_up >= 3, "{gave_up}");
}

/// Checks the failover after `fault` in a short run without other faults. Links and disks are fast, so that the time
/// bounds are far below an election timeout.
fn ends_with(seed: u64, fault: LastFault) {
    let knobs = Knobs { clients: 2, think_max: millis(500), election_ticks: 14, ..everywhere(seed) };
    let fast = (Duration::from_micros(50), Duration::from_micros(300));
    let links = Links { latency: fast, ..knobs.links };
    let knobs = Knobs { replicas: 3, last_faults: vec![fault], links, disk_latency: fast, ..knobs };
    let report = must_hold(knobs, Plan::empty(secs(12)));
    at_least(&report, &format!("failovers after {}", fault.name()), 1);
}

/// The followers of a killed leader campaign as soon as its port refuses connections. Aims at the time bounds.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn a_killed_leader_is_replaced_before_a_time_out() {
    ends_with(62, LastFault::Kill);
}

/// A node that shuts down gracefully transfers its leaderships at once, and responds to the writes in flight. Aims at
/// the time bounds.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn a_node_that_stops_hands_over() {
    ends_with(63, LastFault::Stop);
}

/// Nodes without a replica of the shard can still reach the old leader's node, whose disk is stalled. After one
/// election they must stop routing to it, for all of its shards. Aims at the time bounds.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn a_hung_disk_among_five_nodes_costs_one_election() {
    let knobs = Knobs { clients: 2, think_max: millis(500), keys: 20, shards: 20, replicas: 3, ..everywhere(64) };
    let fast = (Duration::from_micros(50), Duration::from_micros(300));
    let (links, usual) = (Links { latency: fast, ..knobs.links }, Knobs::usual());
    let knobs =
        Knobs { request_deadline: secs(5), disk_stall_max: usual.disk_stall_max, quiet_after_ticks: 2, ..knobs };
    let knobs = Knobs { last_faults: vec![LastFault::HungDisk], links, disk_latency: fast, ..knobs };
    at_least(&must_hold(knobs, Plan::empty(secs(12))), "failovers after hung-disk in ms", 1);
}
