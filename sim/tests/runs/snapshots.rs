//! Named scenarios of snapshots in transit.

use std::time::Duration;

use matrixkv_sim::{
    check::Moment,
    fault::{ArmedCrash, BadLinks, Degradation, Isolate, Kill, NodeFault},
    knobs::{Knobs, Links},
    plan::Plan,
    target::Target,
};

use crate::support::*;

/// Returns knobs for one shard of many chunks on three nodes. Logs are compacted early, so a replica that was down
/// needs a snapshot.
fn chunky(seed: u64) -> Knobs {
    let knobs = on_nodes(3, patient(moving(seed)));
    Knobs { shards: 1, keys: 60, skew: 1, chunk_bytes: 64, compact_threshold: 4, ..knobs }
}

/// The receiver of a snapshot loses power during any of its disk operations: while it stages chunks, while it replaces
/// the old rows with the new ones, and while it updates the Raft state. Aims at identical replicas and durability. Seen
/// to fail when an interrupted installation is forgotten at the next start, and when a resumed one clears the range
/// again after rows were moved into it.
#[test]
#[ignore = "long: run by `just soak`"]
pub fn the_receiver_of_a_snapshot_crashes_at_every_step() {
    for (seed, chunks_max) in [(32, 8), (132, 1)] {
        let plan = (0..11).fold(Plan::empty(LENGTH), |plan, n| {
            let (node, down) = (Target::Node(1), millis(100));
            let away = secs(4) + secs(3) * n;
            let in_operation = |operation| ArmedCrash { node, operation, down };
            let delay = Duration::from_micros(300) * (n * n);
            let while_it_is_installed = at_moment(Moment::Installing, delay, NodeFault::PowerLoss, down);
            plan.with(away, Kill { node, down: millis(1200) })
                .with(away + millis(1220), in_operation(u64::from(3 + 2 * n)))
                .with(away + millis(1500), in_operation(u64::from(4 + 3 * n)))
                .with(away + millis(1510), while_it_is_installed)
        });
        // Use short elections, because a leader retains its log for several election timeouts after a follower makes
        // progress.
        let knobs = Knobs { chunks_max, tick: millis(30), heartbeat_ticks: 1, election_ticks: 8, ..chunky(seed) };
        let report = must_hold(knobs, plan);
        assert!(report.counters.faults("armed-crash") >= 10, "{report}");
        assert!(report.counters.faults("at-moment") >= 2, "{report}");
        at_least(&report, "snapshots installed", 4);
        at_least(&report, "snapshot chunks", 60);
    }
}

/// A snapshot in transit is overtaken by a new leader's log, by compaction, by another snapshot, or by chunks of an
/// earlier one. A single-chunk snapshot is also delivered again long after it was installed. How far a seed's snapshots
/// get is down to chance, so the counts are summed over several seeds. Many chunks are in flight at once, so that those
/// of two snapshots interleave. Aims at log matching and identical replicas.
///
/// Seen to fail when a chunk of another snapshot is accepted (no convergence), and when a stale snapshot is installed
/// (replicas differ).
#[test]
#[ignore = "long: run by `just soak`"]
pub fn a_snapshot_is_overtaken() {
    for (seeds, chunk_bytes, chunks_min) in [(133..136, 64, 150), (233..235, 1 << 20, 3)] {
        let (mut installed, mut chunks) = (0, 0);
        for seed in seeds {
            let report = must_hold(Knobs { chunk_bytes, chunks_max: 32, ..chunky(seed) }, overtaking());
            installed += report.counters.get("snapshots installed");
            chunks += report.counters.get("snapshot chunks");
        }
        assert!(
            installed >= 5 && chunks >= chunks_min,
            "{installed} snapshots, {chunks} chunks of {chunk_bytes} bytes"
        );
    }
}

/// Each of three replicas is down in turn, and entries are few but long. The log retained for an absent replica must be
/// limited by its bytes, and not just by its number of entries. Aims at liveness and identical replicas. Seen to fail
/// when bytes are not counted, in which case only four snapshots are installed.
#[test]
#[ignore = "long: run by `just soak`"]
pub fn a_follower_that_a_log_of_long_entries_has_left_behind() {
    let knobs = Knobs { compact_threshold: 1 << 20, compact_bytes: 4 << 10, value_bytes_max: 4000, ..chunky(134) };
    let plan = repeated(secs(5), secs(4), 6, |n| Kill { node: Target::Node(n as usize % 3), down: secs(2) });
    let report = must_hold(Knobs { chunk_bytes: 1 << 20, ..eager(knobs) }, plan);
    at_least(&report, "snapshots installed", 7);
}

/// Returns a plan that delays and duplicates messages, kills each node in turn, and isolates the leader after each
/// kill.
fn overtaking() -> Plan {
    let links = Links { latency: (millis(1), millis(20)), loss: 0.05, duplicate: 0.3, late: 0.3, late_by: millis(700) };
    let storm = BadLinks { kind: Degradation::Reorder, links, lasts: secs(29) };
    (0..12).fold(Plan::empty(LENGTH).with(secs(4), storm), |plan, n| {
        let at = secs(4) + millis(2400) * n;
        let node = Target::Node(n as usize % 3);
        plan.with(at, Kill { node, down: millis(1800) })
            .with(at + millis(2000), Isolate { node: Target::Leader(n.into()), lasts: millis(300) })
    })
}
