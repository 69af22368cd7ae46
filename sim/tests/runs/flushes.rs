//! Named scenarios with small WALs, so that most rows are flushed.

use matrixkv::planted::Bug;
use matrixkv_sim::{
    fault::{Move, MoveKind, SlowDisk},
    knobs::Knobs,
    plan::Plan,
    run::Options,
    target::Target,
};

use crate::support::*;

/// Shard stats are computed from row headers, regardless of where the values are stored.
#[test]
#[ignore = "long: run by `.ci/run`"]
pub fn shards_of_long_values_split() {
    let knobs = Knobs { journal_bytes_max: 8 << 10, ..splitting(61) };
    at_least(&must_hold(knobs, Plan::empty(secs(20))), "splits applied", 3);
}

/// A commit that overtakes a flush stalls its whole store, including reads and heartbeats.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn writes_slow_down_to_the_speed_of_the_flush() {
    let [overtaken, planted] = [None, Some(Bug::SkipWriteThrottling)].map(|bug| {
        let knobs = Knobs { shards: 3, shard_capacity: 64 << 20, ..on_nodes(3, eager(busy(62))) };
        let knobs =
            Knobs { clients: 24, keys: 200, skew: 1, value_bytes_max: 2000, request_deadline: secs(3), ..knobs };
        let knobs = Knobs { journal_bytes_max: 128 << 10, disk_latency: (millis(20), millis(25)), ..knobs };
        let report = passes(Options { bug, ..Options::of_plan(knobs, Plan::empty(secs(30))) });
        report.counters.reaches("a commit overtakes a flush, since both segments are full").times
    });
    println!("{overtaken} flushes are overtaken, and {planted} with the bug");
    assert!(planted >= 20 && overtaken < planted / 3);
}

/// The leader has a fast disk, so it never throttles writes. A follower that is catching up can fill the rest of a WAL
/// segment with one batch, before any throttling applies, so the test sums over several seeds.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn a_follower_slows_down_to_the_speed_of_its_flush() {
    let overtaken_in = |seed, bug| {
        let knobs = Knobs { seed, shards: 1, ..on_nodes(3, Knobs::usual()) };
        let knobs = Knobs { clients: 10, keys: 400, skew: 1, think_max: millis(10), value_bytes_max: 16_000, ..knobs };
        // Use the smallest WAL that a server derives from its disk reserve, and a Raft log long enough to avoid
        // snapshots.
        let knobs = Knobs { journal_bytes_max: 1 << 20, compact_threshold: 100_000, ..knobs };
        let knobs = Knobs { disk_latency: (millis(1), millis(1)), ..knobs };
        let plan = Plan::empty(secs(10))
            .with(secs(3), Move { what: MoveKind::Leader, group: 0, node: 0 })
            .with(secs(4), SlowDisk { node: Target::Node(1), latency: millis(60), lasts: secs(5) });
        let report = passes(Options { bug, ..Options::of_plan(knobs, plan) });
        report.counters.reaches("a commit overtakes a flush, since both segments are full").times
    };
    let [overtaken, planted] =
        [None, Some(Bug::SkipWriteThrottling)].map(|bug| (62..66).map(|seed| overtaken_in(seed, bug)).sum::<u64>());
    println!("{overtaken} flushes are overtaken, and {planted} with the bug");
    assert!(planted >= 10 && overtaken < planted / 2);
}
