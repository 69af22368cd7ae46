//! Named scenarios of merges, and of splits by load.

use std::{collections::BTreeMap, time::Duration};

use matrixkv::types::{ShardId, TraceEvent};
use matrixkv_sim::{
    check::Moment,
    fault::{LoseMajority, Loss, MergeAndSplit, NodeFault},
    knobs::{Clients, KeyShape, Knobs, Links},
    plan::Plan,
    script::{Act, Step},
    workload::{Keys, Watches},
};

use crate::support::*;

/// Returns knobs for four nodes with fast links and disks, and few requests on short keys. Shards merge after a second.
pub fn merging(seed: u64) -> Knobs {
    let usual = on_nodes(4, patient(splitting(seed)));
    Knobs {
        zones: 0,
        clients: 3,
        think_max: millis(400),
        keys: 6,
        key_shape: KeyShape::Short,
        value_bytes_max: 24,
        shard_capacity: 1024,
        merge_after: secs(1),
        links: Links { latency: (millis(1), millis(4)), loss: 0.0, ..usual.links },
        disk_latency: (Duration::from_micros(50), millis(1)),
        request_deadline: secs(2),
        founding_wait: secs(1),
        shard_heartbeat: millis(300),
        store_heartbeat: millis(300),
        ..usual
    }
}

/// Shards fill with keys that are then deleted, three times over, while faults hit nodes at each step of the merges.
/// Aims at ranges and members, versions and TTLs.
#[test]
#[ignore = "long: run by `.ci/run`"]
pub fn shards_grow_and_shrink_while_their_merges_are_harmed() {
    let knobs = Knobs { workloads: [Clients::Tide].into(), ..merging(500) }.with(Watches { watches: 1 });
    let knobs = knobs.with(Keys { deletes_ranges: true, ..Keys::default() });
    let moments = [Moment::Frozen, Moment::Absorbing, Moment::Merged];
    let harms = [NodeFault::Kill, NodeFault::Pause, NodeFault::PowerLoss, NodeFault::Isolate];
    let harm = |n: u32| at_moment(moments[n as usize % 3], secs(0), harms[n as usize % 4], millis(700));
    let report = must_hold(knobs, repeated(secs(4), millis(3100), 8, harm));
    at_least(&report, "shards merged", 3);
    at_least(&report, "fault at-moment", 3);
    at_least(&report, "runs whose borders came to rest", 1);
}

/// A paused node misses a merge and a split at the same key, and then resumes with its stale view of the shards. Aims
/// at ranges and members, and at linearizability.
#[test]
#[ignore = "long: run by `.ci/run`"]
pub fn shards_are_merged_and_split_again_beside_a_paused_node() {
    let knobs = Knobs { shards: 3, merge_after: Duration::ZERO, workloads: [Clients::Leases].into(), ..merging(501) };
    let again = |n: u32| MergeAndSplit {
        group: n.into(),
        node: n as usize % 4,
        delay: millis(2) * n,
        lasts: millis(1200),
        is_further: false,
    };
    let plan = Plan { heal_at: secs(29), end_at: secs(32), ..repeated(secs(5), secs(2), 12, again) };
    at_least(&must_hold(knobs, plan), "shards split where they were merged", 4);
}

/// One of two shards loses its majority in the midst of their merge, and an administrator recovers it. Aims at ranges
/// and members, and at durability.
#[test]
#[ignore = "long: run by `.ci/run`"]
pub fn a_majority_is_lost_in_the_midst_of_a_merge() {
    let met = (0..4).map(|pick| {
        let knobs = Knobs { shards: 5, workloads: [Clients::Tide].into(), ..merging(510 + pick as u64) };
        let knobs = knobs.with(Watches { watches: 1 });
        let disaster = LoseMajority { pick, loss: Loss::Merging, down: millis(500) };
        must_hold(knobs, Plan::empty(secs(30)).with(secs(6), disaster)).counters.get("majorities lost: merging")
    });
    assert!(met.sum::<u64>() >= 2, "the disasters meet no merge");
}

/// For some seconds, all requests go to one small shard. It is split, different nodes lead the parts, and the parts are
/// merged only after the load has ended.
#[test]
#[ignore = "long: run by `.ci/run`"]
pub fn a_busy_shard_is_split_and_merged_when_its_load_is_over() {
    let knobs = Knobs { shard_capacity: 64 << 20, split_load: 40, clients: 4, keys: 8, ..merging(520) };
    let step = |client: usize, n: usize| Step {
        rest: if n == 0 { secs(4) } else { Duration::ZERO },
        think: millis(20),
        node: client,
        act: if n < 8 { Act::Set(8) } else { Act::Get },
        key: (client + n) % 8,
    };
    let script = |client| (0..400).map(|n| step(client, n)).collect();
    let plan = Plan { heal_at: secs(4), ..Plan::empty(secs(26)) }.with_scripts(4, script);
    let report = must_hold_recorded(knobs, plan);
    let over = report.asked.iter().map(|asked| asked.ended).max().unwrap();
    let trace_events = &report.recorded.as_ref().expect("the run was recorded").recording.trace_events;
    let mut leaders = BTreeMap::new();
    for (at, node, event) in trace_events.iter().take_while(|(at, ..)| Duration::from_nanos(*at) < over - secs(1)) {
        match event {
            TraceEvent::BecameLeader { shard, .. } if *shard != ShardId::METADATA => _ = leaders.insert(*shard, *node),
            TraceEvent::ShardFrozen { shard, .. } => {
                panic!("{shard:?} is merged under its load, after {at} ns\n{report}")
            }
            _ => {}
        }
    }
    let first = leaders.values().next();
    assert!(leaders.values().any(|node| Some(node) != first), "one node leads all of {leaders:?}\n{report}");
    assert_eq!(report.counters.get("shards at the end"), 1, "{report}");
}
