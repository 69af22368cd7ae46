//! Scenarios with back-to-back cross-shard transactions, so that every fault hits some of them.

use std::time::Duration;

use matrixkv::types::ClusterVersion;
use matrixkv_sim::{
    check::Moment,
    fault::{BadLink, NodeFault, Reset, WallClockStep},
    knobs::{Clients, KeyShape, Knobs, Links, Mix},
    plan::Plan,
    target::Target,
    workload::{Commands, Transactions},
};

use crate::support::*;

/// Returns knobs for three nodes with fast disks, a message `latency` in milliseconds, and almost no other requests.
fn dense(seed: u64, latency: (u64, u64), request_deadline: Duration) -> Knobs {
    let usual = on_nodes(3, patient(busy(seed)));
    let links =
        Links { latency: (millis(latency.0), millis(latency.1)), loss: 0.0, duplicate: 0.0, late: 0.0, ..usual.links };
    Knobs {
        zones: 0,
        clients: 1,
        think_max: secs(2),
        keys: 1,
        shards: 1,
        shard_capacity: 64 << 20,
        key_shape: KeyShape::Short,
        links,
        disk_latency: (Duration::from_micros(50), millis(1)),
        batch_bytes_max: 256 << 10,
        inflight_max: 256,
        compact_threshold: 256,
        journal_bytes_max: 1 << 20,
        founding_wait: secs(1),
        shard_heartbeat: millis(300),
        store_heartbeat: millis(300),
        request_deadline,
        workloads: [Clients::Transactions].into(),
        ..usual
    }
    .with(Transactions { transaction_round: millis(20), ..Transactions::default() })
}

fn must_transact(knobs: Knobs, plan: Plan, until: Duration) {
    let report = must_hold(knobs, Plan { heal_at: until, end_at: until, ..plan });
    at_least(&report, "transactions done", 60);
}

/// Without faults, no transaction is rejected, however hot its keys are, and even though its locks are held long enough
/// for resolvers to inspect them.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn hot_keys_over_slow_links() {
    let knobs = Knobs { tick: millis(60), ..dense(1, (20, 30), secs(5)) };
    let report = must_hold(knobs, Plan { heal_at: secs(1), ..Plan::empty(secs(22)) });
    at_least(&report, "transactions done", 60);
    assert!(report.counters.reaches("a resolver spares a coordinator that works").runs > 0, "{report}");
}

/// The requests of a read, and the write pauses of a consistent snapshot, reach one shard long after the other.
/// Meanwhile the clients of other nodes commit.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn readers_reach_one_shard_late() {
    let knobs = Knobs { mix: Mix::Divided, ..dense(2, (1, 3), secs(2)) }
        .with(Transactions { transaction_round: millis(100), ..Transactions::default() });
    let links = Links { latency: (millis(100), millis(110)), ..knobs.links };
    let plan = repeated(secs(4), secs(5), 2, |n| BadLink { from: 1, to: 2 * n as usize, links, lasts: secs(5) });
    must_transact(knobs, plan, secs(14));
}

/// Scans and `KEYS` read one shard long after the other, while transactions lock, commit and settle in between.
#[test]
pub fn plain_scans_meet_transactions() {
    // A scan rarely checks a shard just between the lock and the write of a transaction, so one run is not enough.
    let knobs = with_stripes(dense(5, (1, 12), secs(5)));
    for (tick, lasts) in [(knobs.tick, secs(10)), (millis(100), secs(20))] {
        let report = must_hold(Knobs { tick, ..knobs.clone() }, Plan::empty(lasts));
        at_least(&report, "plain scans judged as one moment", 5);
        at_least(&report, "stripes scanned plainly", 5);
        at_least(&report, "stripes listed", 2);
    }
}

/// Like the previous test, but at a cluster version at which stores cannot yet validate a part of a scan, or share a
/// consistent snapshot.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn plain_scans_meet_transactions_at_version_17() {
    let knobs = Knobs { old_builds: true, old_version: Some(ClusterVersion(17)), ..dense(5, (1, 12), secs(5)) };
    let report = must_hold(with_stripes(knobs), Plan::empty(secs(20)));
    at_least(&report, "plain scans judged as one moment", 5);
    at_least(&report, "stripes scanned plainly", 5);
}

fn with_stripes(knobs: Knobs) -> Knobs {
    knobs.with(Transactions { transaction_round: millis(200), writes_stripes: true, ..Transactions::default() })
}

/// Redis pipelines write and read keys of two shards. The requests of one node reach one shard long after the other.
fn must_keep_pipelines_in_order(knobs: Knobs) {
    let pipelines = Commands { writes_pipelines: true, ..Commands::default() };
    let knobs = Knobs { tick: millis(100), workloads: [].into(), ..knobs }.with(pipelines);
    let links = Links { latency: (millis(60), millis(70)), ..knobs.links };
    let slow_link = |n| BadLink { from: n as usize, to: (n as usize + 1) % 3, links, lasts: secs(12) };
    let plan = repeated(secs(4), secs(12), 3, slow_link);
    let report = must_hold(knobs, Plan { heal_at: secs(40), end_at: secs(40), ..plan });
    at_least(&report, "commands in ordered pipelines", 400);
    assert!(report.counters.reaches("a stretch of a pipeline writes to several shards").runs > 0, "{report}");
}

#[test]
#[ignore = "long: run by `.ci/run`"]
pub fn pipelines_keep_their_order_across_shards() {
    must_keep_pipelines_in_order(dense(5, (1, 3), secs(5)));
}

#[test]
#[ignore = "long: run by `.ci/run`"]
fn pipelines_keep_their_order_while_an_upgrade_is_held() {
    let knobs = dense(6, (1, 3), secs(5));
    must_keep_pipelines_in_order(Knobs {
        old_builds: true,
        old_version: Some(ClusterVersion(17)),
        holds_upgrade: true,
        ..knobs
    });
}

/// The wall clock of one node is an hour ahead, and scripts on one key run on all nodes in turn.
#[test]
fn scripts_get_the_time_of_their_shard() {
    let times = Transactions { transaction_round: secs(60), reads_script_time: true, ..Transactions::default() };
    let knobs = Knobs { tick: millis(100), ..dense(7, (1, 3), secs(5)) }.with(times);
    let plan = Plan::empty(secs(24)).with(secs(5), WallClockStep { node: Target::Node(1), seconds: 3600 });
    let report = must_hold(knobs, Plan { heal_at: secs(6), ..plan });
    at_least(&report, "times of scripts compared", 6);
}

/// Connection resets lose the responses to transaction decisions, so coordinators resend the decisions.
#[test]
#[ignore = "long: run by `.ci/run`"]
pub fn connections_break_under_decisions() {
    let plan = repeated(secs(4), millis(50), 280, |n| Reset { a: n as usize % 3, b: (n as usize + 1) % 3 });
    must_transact(dense(3, (3, 8), secs(2)), plan, secs(18));
}

/// A leader stalls right after it has applied a decision, and the coordinator times out before the response arrives.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn leaders_stall_at_their_commits() {
    let plan = repeated(secs(4), millis(600), 11, |n| {
        let harm = [NodeFault::Pause, NodeFault::DiskStall][n as usize % 2];
        at_moment(Moment::Settled, secs(0), harm, millis(450))
    });
    must_transact(Knobs { tick: millis(100), ..dense(4, (1, 3), millis(300)) }, plan, secs(11));
}
