//! Named scenarios in which nodes crash, are partitioned or stall, and then return, some with an empty data directory.
//! Each checks all invariants, and that its fault was injected.

use std::{collections::BTreeMap, time::Duration};

use crate::support::*;
use matrixkv::types::TraceEvent;
use matrixkv_sim::{
    check::Moment,
    fault::{
        Access, ArmedCrash, BadLinks, CheckpointCrash, CutOneWay, Degradation, DiskError, DiskStall, Drain,
        EmptyFolder, Fault, Isolate, Kill, KillLoop, NodeFault, PowerLoss, PowerLossAll, Reset,
    },
    history::Function,
    knobs::{KeyShape, Knobs, Links, Transport},
    plan::{Failing, Plan},
    run::Report,
    target::Target,
};

/// Returns knobs for many clients that contend on few keys.
fn few_keys(seed: u64) -> Knobs {
    Knobs { keys: 6, shards: 3, key_shape: KeyShape::Short, ..crowd(patient(busy(seed))) }
}

/// Adds faults that isolate one leader after another, so that nodes vote.
fn with_elections(plan: Plan) -> Plan {
    plan.every(millis(6500), secs(3), 8, |n| Isolate { node: Target::Leader(n.into()), lasts: millis(1500) })
}

/// No entry is applied twice, and no acknowledged write is lost. Aims at linearizability and identical replicas.
#[test]
#[ignore = "long: run by `just soak`"]
pub fn leader_killed_with_proposals_in_flight() {
    let kill = |n| Kill { node: Target::Leader(n as u64), down: millis(300) };
    must_survive(few_keys(1), repeated(secs(6), millis(1200), 24, kill), "kill-leader", 15);
}

/// A node loses power just after it has persisted and sent its vote. Aims at election safety.
#[test]
#[ignore = "long: run by `just soak`"]
pub fn power_lost_right_after_a_vote() {
    for seed in [4, 104] {
        let crash = |n: u32| at_moment(Moment::Voted, millis(u64::from(n) / 4), NodeFault::PowerLoss, millis(300));
        must_survive(busy(seed), with_elections(repeated(secs(6), millis(1500), 16, crash)), "at-moment", 10);
    }
}

/// A node loses power while it persists its vote: while writing the WAL record, syncing it, or writing the header that
/// follows. Either the vote is durable and counts, or it is lost and was never sent. Aims at election safety.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn power_lost_inside_the_commit_of_a_vote() {
    for seed in [304, 404] {
        let crash =
            |n: u32| at_moment(Moment::Voting, secs(0), NodeFault::ArmedCrash(1 + u64::from(n) % 3), millis(300));
        must_survive(busy(seed), with_elections(repeated(secs(6), millis(1200), 20, crash)), "at-vote", 12);
    }
}

/// A node loses power during a checkpoint, which moves the WAL's contents into the data files. Aims at identical
/// replicas and durability. Seen to fail when the WAL is reset before the checkpoint is durable.
#[test]
#[ignore = "long: run by `just soak`"]
fn power_lost_inside_a_checkpoint() {
    for seed in [302, 402] {
        let crash = |n: u32| {
            let (node, operation) = (Target::Node(n as usize % 4), 1 + u64::from(n) * 5 % 37);
            CheckpointCrash { node, operation, down: millis(300) }
        };
        let knobs = Knobs { journal_bytes_max: 16 << 10, ..busy(seed) };
        must_survive(knobs, repeated(secs(6), millis(1000), 23, crash), "checkpoint-crash", 18);
    }
}

/// A sync fails, at each point during and after startup. The next process reads data from the page cache that never
/// reached the disk, and continues; then that node, or every node, loses power. Aims at durability and election safety.
/// Seen to fail when a failed sync is retried and the retry's success is trusted.
#[test]
#[ignore = "long: run by `just soak`"]
fn power_lost_after_a_sync_that_failed_and_a_restart() {
    // Make the disk slow enough that the error is armed before the restarted node's first disk operation.
    let disk_latency = (millis(6), millis(12));
    let knobs = Knobs { disk_latency, journal_bytes_max: 16 << 10, file_slack_max: 1, ..busy(502) };
    let (down, mut plan) = (millis(50), Plan::empty(LENGTH));
    for n in 0..21 {
        let (at, node) = (secs(6) + millis(1100) * n, Target::Node(n as usize % 4));
        let error = DiskError { node, on: Access::Sync, operation: 1 + u64::from(n), down };
        let lost = match n % 3 {
            0 => Fault::from(PowerLossAll { down: vec![down; knobs.nodes] }),
            _ => PowerLoss { node, down }.into(),
        };
        plan = plan.with(at, Kill { node, down }).with(at + millis(53), error).with(at + millis(900), lost);
    }
    must_survive(knobs, plan, "disk-error", 15);
}

/// All nodes lose power at once, and every acknowledged write survives. Aims at durability and election safety.
#[test]
#[ignore = "long: run by `.ci/run`"]
pub fn all_nodes_lose_power_at_once() {
    let knobs = busy(5);
    let down = vec![millis(500); knobs.nodes];
    let plan = repeated(secs(6), secs(5), 4, |_| PowerLossAll { down: down.clone() });
    must_survive(knobs, plan, "power-loss-all", 4);
}

/// A node is killed repeatedly during startup. Aims at identical replicas.
#[test]
#[ignore = "long: run by `.ci/run`"]
pub fn a_node_dies_at_every_moment_of_its_start() {
    let lives = (1..=12).map(|n| millis(n * n)).collect::<Vec<_>>();
    let plan = repeated(secs(6), secs(8), 3, |n| KillLoop { node: Target::Node(n as usize), lives: lives.clone() });
    must_survive(busy(8), plan, "kill-loop", 20);
}

/// A node loses power during each of its first disk operations after a restart. Aims at election safety and durability.
#[test]
#[ignore = "long: run by `.ci/run`"]
pub fn power_lost_at_every_durable_step_of_a_start() {
    let knobs = Knobs { disk_latency: (millis(1), millis(2)), ..busy(108) };
    let node = |n: u32| Target::Node(n as usize % 4);
    let crash = |n| ArmedCrash { node: node(n), operation: 1 + u64::from(n), down: millis(50) };
    let plan = repeated(secs(6), secs(1), 30, |n| Kill { node: node(n), down: millis(100) });
    let plan = plan.every(millis(6103), secs(1), 30, crash);
    must_survive(knobs, plan, "armed-crash", 20);
}

/// A leader that is partitioned together with its clients acknowledges no writes and serves no stale reads. Aims at
/// linearizability.
#[test]
#[ignore = "long: run by `.ci/run`"]
pub fn leader_cut_off_with_clients_on_its_side() {
    let cut = |n| Isolate { node: Target::Leader(n as u64), lasts: secs(3) };
    must_survive(few_keys(9), repeated(secs(6), secs(4), 6, cut), "cut-leader", 4);
}

/// A node can send but not receive. It must step down from its leaderships, so that other nodes serve. As a follower it
/// requests pre-votes forever without raising the term. Aims at liveness.
///
/// Seen to fail without pre-vote, and when a leader neither checks its quorum nor counts its heartbeat rounds (either
/// is enough). Followers then campaign only when their connections to it time out after six seconds, but every key must
/// be served sooner.
#[test]
#[ignore = "long: run by `just soak`"]
pub fn a_deaf_node_leads_nothing_and_disturbs_no_leader() {
    // The runs are identical until the fault, so in one of them the deaf node leads the shard.
    for node in 0..5 {
        let (tick, heartbeat_ticks, election_ticks) = (millis(50), 2, 10);
        let knobs = Knobs { shards: 1, tick, heartbeat_ticks, election_ticks, ..everywhere(11) };
        let plan = Plan::empty(LENGTH).fail_for_good(&knobs, node, Failing::Deaf, secs(8), secs(25));
        // Allow two election timeouts for the leader to notice, and two more to elect a new leader.
        let plan = plan.must_serve(secs(10), secs(14)).must_serve(secs(14), secs(32));
        let report = must_hold_recorded(knobs, plan);
        at_least(&report, "fault cut-one-way", 4);
        let trace_events = &report.recorded.as_ref().expect("the run was recorded").recording.trace_events;
        let mut leaders = BTreeMap::new();
        for (at, winner, event) in trace_events {
            let (at, TraceEvent::BecameLeader { shard, .. }) = (Duration::from_nanos(*at), event) else { continue };
            let before = leaders.insert(shard, *winner);
            // Also check elections caused by the node's return, but not those caused by the faults at the end of the
            // run.
            let is_judged = (secs(8)..LENGTH).contains(&at);
            assert!(!is_judged || before == Some(node) && *winner != node, "{event:?} at {at:?}\n{report}");
        }
    }
}

/// One link at a time is cut in one direction. Aims at linearizability.
#[test]
#[ignore = "long: run by `.ci/run`"]
pub fn one_way_cuts() {
    let cut = |n| CutOneWay { from: n as usize % 4, to: (n as usize + 1 + n as usize / 4) % 4, lasts: secs(2) };
    let plan =
        [0, 1, 2, 4, 5, 6].iter().fold(Plan::empty(LENGTH), |plan, n| plan.with(secs(6 + 3 * n), cut(*n as u32)));
    must_survive(few_keys(11), plan, "cut-one-way", 6);
}

/// A third of all envelopes are lost, a third are duplicated, and many are delayed, some past a restart of their
/// receiver. Aims at linearizability and election safety.
#[test]
#[ignore = "long: run by `.ci/run`"]
pub fn a_storm_of_duplicate_and_late_envelopes() {
    let knobs = Knobs { think_max: millis(200), ..few_keys(57) };
    let links = Links { loss: 0.3, duplicate: 0.3, late: 0.2, late_by: secs(1), ..knobs.links };
    let storm = BadLinks { kind: Degradation::Duplicate, links, lasts: secs(20) };
    let kill = |n: u32| Kill { node: Target::Leader(n.into()), down: millis(300) };
    let plan = Plan::empty(LENGTH).with(secs(6), storm).every(secs(8), secs(4), 4, kill);
    let report = must_survive(knobs, plan, "duplicate", 1);
    at_least(&report, "requests that came twice", 30);
    at_least(&report, "messages lost", 1500);
}

/// A leader's process is killed. The other nodes notice that its address refuses connections, so every key is read and
/// written long before an election timeout elapses. Aims at liveness. Seen to fail when followers wait for their
/// election timeout.
#[test]
#[ignore = "long: run by `just soak`"]
pub fn a_dead_leader_is_replaced_before_the_time_out() {
    let (tick, heartbeat_ticks, election_ticks) = (millis(50), 2, 100);
    let knobs = Knobs { tick, heartbeat_ticks, election_ticks, transport: Transport::Streams, ..everywhere(26) };
    let mut plan = Plan::empty(LENGTH);
    for n in 0..4 {
        let at = secs(9 + 5 * n);
        let kill = Kill { node: Target::Leader(n), down: secs(3) };
        plan = plan.with(at, kill).must_serve(at + millis(300), at + millis(2800));
    }
    must_survive(knobs, plan, "kill-leader", 4);
}

/// A leader's disk stalls for half a minute. Leadership moves, and every key is read and written during the stall. Aims
/// at liveness.
#[test]
#[ignore = "takes a minute: run by `just soak`"]
pub fn a_leaders_disk_stands_still() {
    for seed in [24, 224] {
        let stall = DiskStall { node: Target::Leader(seed), lasts: secs(30) };
        let plan = Plan::empty(secs(60)).with(secs(8), stall).must_serve(secs(13), secs(37));
        must_survive(everywhere(seed), plan, "disk-stall", 1);
    }
}

/// Every node has a voter, and a third of the reads go through the node whose disk is stalled.
#[test]
#[ignore = "long: run by `.ci/run`"]
pub fn reads_pass_through_a_node_whose_disk_stands_still() {
    let knobs = Knobs { shards: 1, request_deadline: secs(5), ..on_nodes(3, patient(busy(1))) };
    let stall = DiskStall { node: Target::Leader(0), lasts: secs(14) };
    let report = must_hold_recorded(knobs, Plan { heal_at: secs(21), ..Plan::empty(secs(22)) }.with(secs(6), stall));
    assert_eq!(report.counters.faults("disk-stall"), 1);
    let (asked, done) = requests(&report, Function::Get, secs(10), secs(15));
    assert!(asked >= 5 && done == asked, "{done} of {asked} reads are done:\n{report}");
}

/// A disk stalls for longer than `disk-stall-max`. The node acknowledges nothing during the stall and then exits, other
/// nodes take over at once, and the node rejoins after a restart. Seen to fail without the watchdog on the driver's
/// commits.
#[test]
#[ignore = "long: run by `just soak`"]
pub fn a_disk_that_hangs_ends_its_node() {
    for seed in [124, 125] {
        let knobs = Knobs { disk_stall_max: secs(2), ..busy(seed) };
        let stall = |n| DiskStall { node: Target::Leader(n as u64), lasts: secs(8) };
        let report = must_survive(knobs, repeated(secs(6), secs(11), 2, stall), "disk-stall", 2);
        assert_eq!(report.counters.get("nodes that gave up their disk"), 2, "{report}");
    }
}

/// Connections between pairs of nodes are reset repeatedly, on both transports, and no live leader may be deposed.
/// Prophet has no quorum during that time, so it cannot move leaders either. Aims at liveness.
///
/// Seen to fail when a follower that loses the connection to its leader campaigns at once, without a pre-vote. Also
/// seen to fail when losing the connection to another follower wakes a follower, since its quiesced leader sends no
/// heartbeats.
#[test]
#[ignore = "long: run by `just soak`"]
pub fn broken_connections_change_no_leader() {
    let (datagrams, streams) = (Transport::Datagrams, Transport::Streams);
    for (seed, transport) in [(53, datagrams), (153, streams), (156, streams), (161, streams)] {
        let knobs = Knobs { transport, ..on_nodes(6, patient(moving(seed))) };
        let reset = |n: u32| Reset { a: 2 + n as usize % 4, b: 2 + (n as usize + 1 + n as usize / 4 % 3) % 4 };
        let plan = repeated(secs(19), millis(400), 16, reset)
            .with_all(secs(6), [0, 1].map(|node| Drain { node, lasts: secs(23) }))
            .with_all(secs(14), [0, 1].map(|node| Kill { node: Target::Node(node), down: secs(15) }));
        let report = must_survive(knobs, plan, "reset", 16);
        assert_eq!(report.counters.get("leaders that changed after a reset"), 0, "{report}");
    }
}

/// Restarts a node with an empty data directory, at a time when every group has all its voters.
fn returns_empty(seed: u64, node: usize) -> Report {
    let plan = repeated(secs(12), millis(3100), 4, |_| empty_folder(node));
    // Disable splits and late node starts, so that such a time occurs.
    let mut knobs = Knobs { shard_capacity: 64 << 20, ..busy(seed) };
    knobs.starts.fill(Duration::ZERO);
    must_survive(knobs, plan, "empty-folder", 1)
}

/// The first Prophet node returns with an empty data directory and an empty `join`. It must not bootstrap a second
/// cluster, but join the one that contacts it. Aims at linearizability, consistent ranges and members.
#[test]
#[ignore = "long: run by `just soak`"]
fn the_first_prophet_node_returns_empty() {
    for seed in [56, 156] {
        returns_empty(seed, 0);
    }
}

/// All nodes lose power, and the first Prophet node starts before the others, with an empty data directory and an empty
/// `join`. It must serve nothing until they contact it. In the first run they do so within `founding-wait`; in the
/// second its configuration says that its cluster exists. If it bootstrapped without waiting, it would report all keys
/// as missing, and acknowledge writes that exist nowhere else. Aims at linearizability, durability, consistent ranges
/// and members.
#[test]
#[ignore = "long: run by `just soak`"]
pub fn the_first_prophet_node_returns_empty_and_alone() {
    for (seed, founding_wait, ahead) in [(356, secs(5), secs(2)), (456, secs(1), secs(5))] {
        let knobs = Knobs { founding_wait, ..patient(moving(seed)) };
        let empty = EmptyFolder { ahead, ..empty_folder(0) };
        let report = must_survive(knobs, Plan::empty(secs(60)).with(secs(18), empty), "empty-folder", 1);
        at_least(&report, "members that came back as another one", 1);
    }
}

/// A node other than the founder returns with an empty data directory. It becomes a new Prophet member and a new store,
/// and never votes under its old id. Aims at election safety, consistent ranges and members. Seen to fail when Prophet
/// gives such a store its old id.
#[test]
#[ignore = "long: run by `.ci/run`"]
pub fn a_known_node_returns_empty() {
    returns_empty(30, 1);
    let report = returns_empty(130, 3);
    at_least(&report, "stores that came back as another one", 1);
}
