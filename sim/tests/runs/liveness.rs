//! Liveness: a minority that is faulty for good does not keep the others from serving.

use std::time::Duration;

use crate::support::{at_least, busy, everywhere, millis, must_hold, must_hold_recorded, patient, secs};
use matrixkv::types::{ShardId, TraceEvent};
use matrixkv_sim::{
    fault::Isolate,
    knobs::{KeyShape, Knobs, LastFault, Links},
    plan::{Failing, Plan},
    target::Target,
};

/// When the faults begin.
const FROM: Duration = Duration::from_secs(20);

/// How long they last.
const HOUR: Duration = Duration::from_secs(3600);

/// In every stretch of this length each key must be read and written.
const STRETCH: Duration = Duration::from_secs(30);

/// The faulty nodes; one is also a member of Prophet. Each shard has a replica on all five nodes.
const MINORITY: [usize; 2] = [2, 4];

/// Two of five nodes are deaf, mute and slow in turn, for an hour without a break. All the while every key is read and
/// written, by clients that ask the faulty nodes as well. The deadlines are generous, and several mechanisms suffice to
/// meet them; the scenarios below, and that of the deaf node in `crashes.rs`, have tighter ones. Aims at liveness.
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
    let report = must_hold(knobs, plan);
    at_least(&report, "fault cut-one-way", 16);
    at_least(&report, "fault bad-link", 16);
}

/// Requests come seldom, so that shards are quiet most of the time; a follower's store is cut off, and then one that
/// leads. The other replicas go quiet all the same, miss their leader although no shard ticks, elect another one, and
/// every key is read and written. The store that was cut off has all data in the end. Aims at liveness and
/// linearizability. Seen to fail when neither a lost store nor a request wakes a follower; one of the two is enough.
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
        let report = must_hold(knobs, plan);
        at_least(&report, "fault cut-leader", 1);
        at_least(&report, "leaders that went quiet", 50);
    }
}

/// A node that leads many quiet shards becomes slow, and a single client sends an occasional request. When one leader
/// on the store steps down, all the others check their quorums and step down too. Seen to fail when each leader checks
/// only once it gets a request.
#[test]
#[ignore = "takes a minute: run by `just soak`"]
fn quiet_leaders_of_a_slow_node_give_up_together() {
    let (mut first, mut together) = (0, 0);
    for seed in 70..98 {
        let (nodes, clients, shards, keys) = (5, 1, 40, 40);
        let starts = vec![secs(0); nodes];
        let knobs = Knobs { nodes, starts, clients, shards, keys, shard_capacity: 64 << 20, ..patient(busy(seed)) };
        let knobs = Knobs { tick: millis(60), election_ticks: 13, quiet_after_ticks: 2, ..knobs };
        let knobs = Knobs { think_max: secs(4), skew: 1, key_shape: KeyShape::Short, ..knobs };
        let plan = Plan { heal_at: secs(55), end_at: secs(60), ..Plan::empty(secs(60)) };
        let plan = plan.fail_for_good(&knobs, 2, Failing::Slow, secs(20), secs(35));
        let report = must_hold_recorded(knobs, plan);
        let recording = &report.recorded.as_ref().expect("it was recorded").recording;
        let is_shards =
            |fact: &TraceEvent| matches!(fact, TraceEvent::SteppedDown { shard, .. } if *shard != ShardId::METADATA);
        let gave_up = recording.facts.iter().filter(|(_, node, fact)| *node == 2 && is_shards(fact));
        let gave_up: Vec<u64> = gave_up.map(|(at, ..)| *at).collect();
        // A leader that gives up later than this has another reason.
        let Some(began) = gave_up.first().filter(|at| **at < 35_000_000_000) else { continue };
        first += 1;
        together += gave_up.iter().filter(|at| **at - began < 4_000_000_000).count() - 1;
    }
    assert!(first >= 3 && together >= 2 * first, "{together} of the others within 4 s, in {first} runs");
}

/// A node that leads shards, and Prophet in one case, becomes slow: its messages take longer than an election time-out,
/// but keep arriving. It steps down, is not asked to lead again, and every key is read and written meanwhile. (A
/// follower may campaign before the first delayed message arrives, so step-downs are counted over several runs.) Aims
/// at liveness. Seen to fail when leaders do not count their rounds.
#[test]
#[ignore = "takes a minute: run by `just soak`"]
fn a_slow_leader_gives_up() {
    let mut gave_up = 0;
    for seed in 60..66 {
        let knobs = Knobs { think_max: millis(100), ..everywhere(seed) };
        let plan = Plan::empty(secs(60)).fail_for_good(&knobs, seed as usize % 3, Failing::Slow, secs(10), secs(35));
        let plan = (0..3).fold(plan, |plan, n| plan.must_serve(secs(15 + 10 * n), secs(25 + 10 * n)));
        let report = must_hold(knobs, plan);
        at_least(&report, "fault bad-link", 8);
        gave_up += report.counters.get("leaders that gave up");
    }
    assert!(gave_up >= 3, "{gave_up}");
}

/// A short run without other faults, on fast links and disks, so that the bounds are far below an election time-out.
fn ends_with(seed: u64, fault: LastFault) {
    let knobs = Knobs { clients: 2, think_max: millis(500), election_ticks: 14, ..everywhere(seed) };
    let fast = (Duration::from_micros(50), Duration::from_micros(300));
    let links = Links { latency: fast, ..knobs.links };
    let knobs = Knobs { replicas: 3, last_faults: vec![fault], links, disk_latency: fast, ..knobs };
    let report = must_hold(knobs, Plan::empty(secs(12)));
    at_least(&report, &format!("failovers after {}", fault.name()), 1);
}

/// The followers of a killed leader ask for votes as soon as its port refuses them. Aims at the bounds in time. Seen to
/// fail with the planted bug `no-fast-failover`.
#[test]
#[ignore = "long: run by `.ci/run`"]
pub fn a_killed_leader_is_replaced_before_a_time_out() {
    ends_with(62, LastFault::Kill);
}

/// A node that is asked to stop hands its leaderships over at once, and answers the writes in flight. Aims at the
/// bounds in time. Seen to fail with the planted bug `stop-without-hand-over`.
#[test]
#[ignore = "long: run by `.ci/run`"]
pub fn a_node_that_stops_hands_over() {
    ends_with(63, LastFault::Stop);
}

/// Nodes without the replica still reach the old leader's node, whose disk hangs. They must leave it after one election,
/// at all of its shards. Aims at the bounds in time.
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
