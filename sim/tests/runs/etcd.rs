//! Named scenarios for the etcd API. The workload itself pauses the sequencer, splits the keyspace and moves its
//! leader.

use matrixkv_sim::{
    fault::{Kill, NodeFault, PowerLossAll},
    knobs::{KeyShape, Knobs},
    plan::Plan,
    target::Target,
    workload::Etcd,
};

use crate::support::*;

/// Returns knobs for three nodes with `etcd_clients` etcd clients, and almost no other load.
fn serving_etcd(seed: u64, etcd_clients: usize) -> Knobs {
    let knobs =
        Knobs { shards: 1, shard_capacity: 64 << 20, key_shape: KeyShape::Short, ..on_nodes(3, patient(busy(seed))) };
    Knobs { clients: 1, think_max: secs(1), request_deadline: secs(2), etcd_clients, ..knobs }
}

/// A leader is killed, and later all nodes lose power.
fn crashes() -> Plan {
    Plan { heal_at: secs(22), ..Plan::empty(secs(24)) }
        .with(secs(9), Kill { node: Target::Leader(1), down: secs(1) })
        .with(secs(17), PowerLossAll { down: vec![millis(300); 3] })
}

/// Aims at the order of revisions, at watches and at leases.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn sequencers_change() {
    let report = must_hold(serving_etcd(1, 8), crashes());
    for (counter, times) in
        [("etcd revisions", 50), ("etcd progress", 5), ("etcd keep-alives", 3), ("etcd keyspaces split", 1)]
    {
        at_least(&report, counter, times);
    }
}

/// Sequencers are paused while sending a commit, so that it arrives after their successor's commits. Aims at the order
/// of revisions.
#[test]
#[ignore = "long: run by `just soak`"]
fn commits_of_replaced_sequencers_come_late() {
    let pause = |_| at_probe("an etcd sequencer sends a commit with revisions", NodeFault::Pause, secs(4));
    // Use a long deadline: the node would abandon the commit if its deadline passed during the pause.
    let knobs = Knobs { request_deadline: secs(6), ..serving_etcd(1, 8) };
    let report = must_survive(knobs, repeated(secs(4), secs(5), 5, pause), "at-probe", 3);
    assert!(report.counters.reaches("an etcd sequencer is replaced by a failover").runs > 0, "{report}");
}

/// Each revision is staged in parts, no node caches the log's tail, and history is compacted after two seconds. A
/// watcher receives one log row at a time, so it is still behind when progress is requested.
#[test]
#[ignore = "long: run by `.ci/run`"]
pub fn a_user_has_tiny_limits_and_a_short_history() {
    let mut knobs = Knobs { has_users: true, etcd_retention: secs(2), ..serving_etcd(2, 3) };
    let tiny = ["etcd-apply-keys", "etcd-page-rows", "etcd-part-bytes", "etcd-tail-bytes"];
    knobs.thresholds.extend(tiny.map(|name| (name.into(), 1)));
    at_least(&must_hold(knobs, crashes()), "etcd revisions", 10);
}

/// Aims at the writes of a restore: watchers see them, and they neither overwrite nor undo a client's write.
#[test]
#[ignore = "long: run by `.ci/run`"]
pub fn a_prefix_is_restored_while_clients_write() {
    let knobs = serving_etcd(1, 3).with(Etcd { restores_prefixes: true, ..Etcd::default() });
    let report = must_hold(knobs, crashes());
    at_least(&report, "etcd prefixes restored", 2);
    at_least(&report, "delayed writes of etcd restores", 1);
}

/// A cluster reserves the etcd key range only once, so each short run has just one race.
#[test]
#[ignore = "long: run by `.ci/run`"]
pub fn plain_writes_race_with_the_reservation() {
    let mut written = 0;
    for seed in 1..=3 {
        let knobs = serving_etcd(seed, 2).with(Etcd { races_reservation: true, ..Etcd::default() });
        let report = must_hold(knobs, Plan { heal_at: secs(9), ..Plan::empty(secs(10)) });
        written += report.counters.get("plain keys before the reservation");
    }
    assert!(written > 0, "no plain write came before the reservation");
}

/// The node closes the stalled watchers' connection if the stall is long, so not every run has events to check.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn stalled_watchers_miss_no_event() {
    let reads_after_stall = |seed| {
        let knobs = Knobs { seed, shards: 1, clients: 1, ..on_nodes(3, Knobs::usual()) };
        let knobs = Knobs { etcd_clients: 2, short_queues: true, chunk_bytes: 4 << 20, ..knobs };
        let knobs = knobs.with(Etcd { has_stalled_crowd: true, stays_in_one_shard: true, ..Etcd::default() });
        let report = must_hold(knobs, Plan { heal_at: secs(9), ..Plan::empty(secs(10)) });
        report.counters.get("etcd watchers that went on after a stall") > 0
    };
    assert!((1..=8).any(reads_after_stall), "no stalled watcher has read an event");
}
