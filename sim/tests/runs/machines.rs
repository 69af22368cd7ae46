//! Named scenarios with bad disks, wrong clocks and overload. Each checks all invariants, and that its fault was
//! injected.

use crate::support::*;
use matrixkv_sim::{
    fault::{
        Access, BadLinks, BitFlip, ClockDrift, ClockFreeze, ClockJump, Degradation, DiskError, DiskFull, EmptyFolder,
        FullStart, Kill, KillLoop, OldFolder, Overload, Part, PowerLoss,
    },
    history::{Function, Outcome, operations},
    knobs::{KeyShape, Knobs, Links},
    plan::Plan,
    script::{Act, Step},
    target::Target,
};

/// `[limits] disk-reserve` of the simulator's nodes.
const RESERVE: u64 = matrixkv_sim::knobs::DISK_RESERVE;

/// Nodes are killed many times at arbitrary points between applying entries and persisting the result. Aims at
/// identical replicas.
#[test]
#[ignore = "long: run by `.ci/run`"]
pub fn crashes_between_data_and_applied_index() {
    let lives = [300, 450, 600, 750].map(millis).to_vec();
    let kills = |n: u32| KillLoop { node: Target::Node(n as usize % 4), lives: lives.clone() };
    // A node that missed messages receives entries that are already committed, and applies them in a later batch. The
    // slow disk makes it likely that the node is killed in the middle of a batch.
    let knobs = Knobs { batch_bytes_max: 64, disk_latency: (millis(5), millis(15)), ..patient(moving(3)) };
    let lossy = BadLinks { kind: Degradation::Loss, links: Links { loss: 0.1, ..knobs.links }, lasts: secs(23) };
    must_survive(knobs, repeated(secs(6), millis(2600), 9, kills).with(secs(6), lossy), "kill-loop", 9);
}

/// Syncs take 30 ms and messages 1 ms, so a read that waited for a sync would stand out.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn reads_do_not_wait_for_the_syncs_of_writes() {
    let knobs = patient(moving(3));
    let links = Links { latency: (millis(1), millis(1)), loss: 0.0, ..knobs.links };
    let knobs = Knobs { shards: 1, disk_latency: (millis(30), millis(30)), links, ..eager(knobs) };
    let report = must_hold_recorded(knobs, Plan::empty(secs(15)));
    let all =
        operations(&report.recorded.expect("the run was recorded").history).expect("clients write a sound history");
    let [get, set] = [Function::Get, Function::Set].map(|kind| {
        let done = all.iter().filter(|operation| operation.f == kind && operation.outcome == Outcome::Done);
        let mut nanos: Vec<_> =
            done.filter_map(|operation| Some(operation.return_time? - operation.invoke_time)).collect();
        nanos.sort();
        nanos[nanos.len() / 2] / 1_000_000
    });
    assert!(get < 15 && set >= 30, "half of the gets take {get} ms, and half of the sets {set} ms");
}

/// A single-replica group loses power right after it responds. Aims at durability.
#[test]
#[ignore = "long: run by `.ci/run`"]
pub fn a_group_of_one_loses_power() {
    // Make commits slow enough that the power fails in the middle of one.
    let knobs = Knobs { replicas: 1, disk_latency: (millis(5), millis(15)), ..patient(splitting(6)) };
    let cut = |n: u32| PowerLoss { node: Target::Leader(n as u64), down: millis(300) };
    must_survive(knobs, repeated(secs(6), millis(700), 30, cut), "power-loss", 20);
}

/// One clock jumps by an hour, drifts by 10% and freezes, and every key must be served throughout. Aims at
/// linearizability and liveness. Seen to fail when a clock jump is mistaken for missed heartbeats.
#[test]
#[ignore = "takes a minute: run by `just soak`"]
pub fn one_clock_is_wrong() {
    for seed in [23, 123] {
        let node = Target::ProphetLeader;
        let plan = Plan::empty(LENGTH)
            .with(secs(8), ClockJump { node, by: secs(3600) })
            .with(secs(12), ClockDrift { node, millionths: 100_000, lasts: secs(5) })
            .with(secs(18), ClockFreeze { node, lasts: secs(4) })
            .with(secs(24), ClockDrift { node, millionths: -100_000, lasts: secs(5) })
            .must_serve(secs(9), secs(18))
            .must_serve(secs(20), secs(29));
        let short = millis(6000);
        let report = must_hold(Knobs { peer_down_time: short, store_down_time: short, ..everywhere(seed) }, plan);
        for kind in ["clock-jump", "clock-drift", "clock-freeze"] {
            at_least(&report, &format!("fault {kind}"), 1);
        }
        assert_eq!(report.counters.get("stores declared down"), 0, "{report}");
    }
}

/// A disk write or sync fails once, at varying points. The node exits at once, and loses nothing that it acknowledged.
/// Aims at durability. Seen to fail when a commit error is ignored.
#[test]
#[ignore = "long: run by `just soak`"]
pub fn a_sync_fails_once() {
    let error = |n: u32| DiskError {
        node: Target::Node(n as usize % 4),
        on: Access::Change,
        operation: 1 + n as u64 * 5,
        down: millis(300),
    };
    must_survive(patient(busy(25)), repeated(secs(6), millis(1500), 15, error), "disk-error", 12);
}

/// Disks fail just before the faults are healed, and some nodes have not noticed yet, so healing must kill and restart
/// them. Aims at liveness. Seen to fail when healing restarts only nodes that are already down (seed 1798400202505 of
/// `disk`).
#[test]
#[ignore = "long: run by `just soak`"]
pub fn disks_err_as_all_is_healed() {
    let mut errors = 0;
    for n in 0..10 {
        let heal_at = secs(9);
        let err = |node| DiskError { node: Target::Node(node), on: Access::Change, operation: 1, down: millis(300) };
        let plan = Plan { heal_at, ..Plan::empty(secs(12)) }.with_all(heal_at - millis(n + 1), (0..4).map(err));
        let knobs = on_nodes(4, patient(eager(busy(250 + n))));
        let report = must_hold(Knobs { disk_latency: (millis(4), millis(12)), ..knobs }, plan);
        errors += report.counters.get("errors of disks");
    }
    assert!(errors >= 6, "{errors}");
}

/// Disks become nearly full, first two at a time and then all at once. Writes are rejected before a disk write fails,
/// and accepted again when there is free space. Reads and deletes keep working. Aims at linearizability and liveness.
/// Seen to fail when a store rejects deletes as early as writes.
#[test]
#[ignore = "long: run by `just soak`"]
fn disks_are_full() {
    for seed in [26, 126] {
        let full = |n: u32| {
            let left = RESERVE / 2 * (n as u64 % 2 + 1);
            DiskFull { node: Target::Node(n as usize % 4), left, lasts: secs(5) }
        };
        // At first deletes are still accepted. Later nothing is written at all, so only polling the disk shows that
        // space is free again.
        let all_full = |plan: Plan, node| {
            let full = |left| DiskFull { node: Target::Node(node), left, lasts: secs(5) };
            plan.with(secs(18), full(RESERVE * 3 / 4)).with(secs(24), full(RESERVE * 3 / 8))
        };
        let plan = (0..4).fold(repeated(secs(7), secs(3), 3, full), all_full);
        // Start all nodes at once. A node that started late would refuse connections, and its clients would keep
        // retrying until their deadline.
        let knobs =
            Knobs { request_deadline: millis(500), value_bytes_max: 4000, ..on_nodes(4, patient(fair(busy(seed)))) };
        let report = must_hold_recorded(knobs, plan);
        at_least(&report, "fault disk-full", 8);
        at_least(&report, "operations refused", 50);
        let (asked, done) = requests(&report, Function::Get, secs(7), secs(30));
        assert!(asked > 500 && done * 100 >= asked * 98, "{done} of {asked} gets were done on full disks\n{report}");
        let (asked, done) = requests(&report, Function::Delete, secs(19), secs(23));
        assert!(asked > 3 && done * 100 >= asked * 90, "{done} of {asked} deletes were done on full disks\n{report}");
    }
}

/// All disks are full, and no node is restarted. Rows are deleted, and new rows reuse their space in the data files.
/// Aims at liveness. Seen to fail when only the disk's own free space counts. Also seen to fail when free pages count
/// only while the disk has three quarters of the reserve left, because flushing the rows buffered in memory leaves
/// less.
#[test]
#[ignore = "long: run by `.ci/run`"]
pub fn deleted_rows_free_space_on_full_disks() {
    const LARGE: usize = 300_000;
    // A node that is low on disk space releases its preallocated slack, so keep refilling the disk until none is left.
    let full = |plan: Plan, node| {
        let fill = |at| DiskFull { node: Target::Node(node), left: RESERVE * 7 / 8, lasts: secs(29) - at };
        (9..13).fold(plan, |plan, at| plan.with(secs(at), fill(secs(at))))
    };
    // Each client has one key. It writes a large value, and then fails to overwrite it on the full disk. Most keys are
    // then deleted and written again, which frees more space than flushing the buffered rows has used.
    let asks = |key| {
        let ask = |rest, act| Step { rest, think: secs(0), node: key % 4, act, key };
        let first = [ask(secs(6) + millis(100) * key as u32, Act::Set(LARGE)), ask(secs(7), Act::Set(9))];
        let second =
            std::iter::once(ask(secs(3), Act::Delete)).chain((0..12).map(|_| ask(millis(500), Act::Set(1000))));
        first.into_iter().chain(second.filter(|_| key < 17)).collect()
    };
    let plan = (0..4).fold(Plan::empty(LENGTH), full).with_scripts(20, asks);
    let knobs = Knobs { clients: 20, keys: 20, request_deadline: millis(500), ..on_nodes(4, patient(moving(227))) };
    let report = must_hold_recorded(Knobs { compacts_replicated: true, ..knobs }, plan);
    at_least(&report, "fault disk-full", 16);
    let (asked, done) = requests(&report, Function::Set, secs(12), secs(16));
    assert!(asked >= 20 && done == 0, "{done} of {asked} sets were done on full disks\n{report}");
    let (asked, done) = requests(&report, Function::Set, secs(20), secs(28));
    assert!(asked >= 40 && done * 10 >= asked * 9, "{done} of {asked} sets were done after deletes\n{report}");
}

/// All nodes are killed, and restart on completely full disks. They must serve reads, and reject writes. Aims at
/// liveness. Seen to fail when nodes reserve no space for startup, and when followers accept no entry at all from the
/// leader of a new term.
#[test]
#[ignore = "long: run by `.ci/run`"]
pub fn nodes_start_on_full_disks() {
    let full = |plan: Plan, node| {
        let at = secs(9) + millis(500) * node as u32;
        plan.with(at, FullStart { node: Target::Node(node), lasts: secs(28) - at })
    };
    let asks = |key| {
        let ask = |rest, act| Step { rest, think: secs(0), node: key % 4, act, key };
        let gets = (0..24).map(|_| ask(millis(500), Act::Get));
        let first = [ask(secs(6) + millis(50) * key as u32, Act::Set(1000)), ask(secs(8), Act::Set(9))];
        first.into_iter().chain(gets).collect()
    };
    let plan = (0..4).fold(Plan::empty(LENGTH), full).with_scripts(20, asks);
    let knobs = Knobs { clients: 20, keys: 20, request_deadline: millis(500), ..on_nodes(4, patient(moving(326))) };
    let report = must_hold_recorded(knobs, plan);
    at_least(&report, "fault full-start", 4);
    let (asked, done) = requests(&report, Function::Set, secs(12), secs(28));
    assert!(asked >= 20 && done == 0, "{done} of {asked} sets were done on full disks\n{report}");
    let (asked, done) = requests(&report, Function::Get, secs(12), secs(28));
    assert!(asked > 200 && done * 100 >= asked * 98, "{done} of {asked} gets were done on full disks\n{report}");
}

/// A bit flips in a node's files while it is down: in a Raft log entry, in the data, in Prophet's WAL, or anywhere. The
/// node detects the corruption when it reads the block and never serves it, and the other nodes keep running. Aims at
/// linearizability, durability and election safety. Seen to fail when blocks are read without verifying their checksum,
/// and when a WAL that is missing durable records is opened.
#[test]
#[ignore = "long: run by `just soak`"]
pub fn a_bit_flips_at_rest() {
    let knobs = |seed: u64, value_bytes_max| Knobs {
        key_shape: KeyShape::Short,
        value_bytes_max,
        ..patient(eager(moving(280 + seed)))
    };
    let flip = |part, knobs: Knobs| {
        let fault = BitFlip { node: Target::Node(knobs.seed as usize % 4), part };
        // The second fault is for runs in which shards were moving at the time of the first.
        let plan = Plan::empty(LENGTH).with(secs(12), fault.clone()).with(secs(18), fault);
        let report = must_survive(knobs, plan, "bit-flip", 1);
        report.counters
    };
    let noticed = |part, seeds: std::ops::Range<u64>, value_bytes_max| -> u64 {
        let noticed = seeds.map(|seed| {
            let counters = flip(part, knobs(seed, value_bytes_max));
            let noticed = counters.get("flipped bits that were noticed");
            if part == Part::Log {
                assert_eq!(noticed, counters.faults("bit-flip"), "a node reads all of its logs when it starts");
            }
            noticed
        });
        noticed.sum()
    };
    assert!(noticed(Part::Any, 16..22, 200) > 0, "no flipped bit was in a block that was read");
    noticed(Part::Log, 4..6, 200);
    assert!(noticed(Part::ProphetJournal, 12..15, 200) > 0, "no member of Prophet's reads its journal when it starts");
    // A short value is stored inline in a page, whose corruption makes the node discard its files. A long value is
    // stored separately, and can be repaired on its own.
    assert!(noticed(Part::Data, 8..10, 16) > 0, "no key was read on the node whose row it was");
    for seed in 8..10 {
        // Busy clients would replace the value before its repair.
        let cold = Knobs { keys: 1000, skew: 1, think_max: millis(200), ..knobs(seed, 4000) };
        let repairs = flip(Part::Data, cold).reaches("a damaged value is repaired").runs;
        assert!(repairs > 0, "seed {seed}: no long value was repaired");
    }
}

/// A node returns with a stale copy of its data directory, taken while it ran or one incarnation ago, and is started
/// twice. It must exit; the planted bug lets it participate. Aims at durability, election safety, consistent ranges and
/// members.
#[test]
#[ignore = "long: run by `just soak`"]
pub fn a_node_returns_with_an_old_copy() {
    // In the last case the node is killed once before it has persisted its peers' addresses, so it starts without
    // checking with them.
    for (seed, node, early) in [(31, 3, false), (131, 0, false), (231, 1, false), (331, 3, true)] {
        let mut plan = Plan::empty(LENGTH);
        if early {
            plan = plan.with(secs(4), Kill { node: Target::Node(node), down: millis(300) });
        }
        let plan = plan.with(secs(12), OldFolder { node, down: millis(500), ahead: secs(0) });
        let report = must_survive(patient(moving(seed)), plan, "old-folder", 1);
        at_least(&report, "old copies that ended their node", 1);
    }
}

/// Two nodes permanently lose their disks, and with them the majority of some shards. An administrator gives up their
/// stores, and every shard resumes with all its keys. Aims at durability, linearizability, consistent ranges and
/// members, and liveness.
#[test]
#[ignore = "long: run by `.ci/run`"]
pub fn most_replicas_are_lost_for_good() {
    // Keep the clients idle around the loss, because a write acknowledged just before it might exist only on the lost
    // disks.
    let asks = |key| {
        let ask = |rest, act| Step { rest, think: secs(0), node: 0, act, key };
        let first = [ask(secs(6), Act::Set(50)), ask(millis(500), Act::Set(70))];
        let later = (0..16).map(|n| ask(millis(500), if n % 4 == 3 { Act::Set(60) } else { Act::Get }));
        first.into_iter().chain([ask(secs(22), Act::Get)]).chain(later).collect()
    };
    // In the second run Prophet also loses two of its three members.
    for (seed, node, also) in [(32, 3, 4), (132, 1, 2)] {
        let lost = EmptyFolder { also: vec![also], ..empty_folder(node) };
        let plan = Plan::empty(LENGTH).with(secs(10), lost).with_scripts(20, asks);
        let report = must_hold(Knobs { clients: 20, shards: 12, ..moving(seed) }, plan);
        at_least(&report, "stores given up", 2);
        at_least(&report, "shards recovered", 1);
    }
}

/// Ten times the usual number of clients run against slow disks. An overloaded node rejects further requests at once,
/// and recovers when the load ends. Aims at linearizability and liveness. Seen to fail when every request is admitted.
#[test]
#[ignore = "long: run by `just soak`"]
fn ten_times_the_clients_on_slow_disks() {
    let knobs = Knobs { clients: 80, requests_max: 6, ..crowd(patient(splitting(52))) };
    let overload = Overload { latency: millis(15), lasts: secs(15) };
    let plan = Plan::empty(LENGTH).with(secs(8), overload).must_serve(secs(25), LENGTH);
    let report = must_survive(knobs, plan, "overload", 1);
    at_least(&report, "operations refused", 500);
}
