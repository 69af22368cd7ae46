//! A store must persist another store's address before they share a shard. Otherwise a node started from a copy of its
//! data directory could not contact that store to learn whether the copy is stale. It must also stop contacting an
//! address that the other store has left.

use matrixkv::{planted::Bug, types::TraceEvent};
use matrixkv_sim::{knobs::Knobs, plan::Plan, plan_file::PlanFile, run::Options, workload::Copies};

use crate::support::*;

/// node1 leads the shard when node3 joins. Prophet orders a replica on node3, and dies before node1 has node3's
/// address.
const PLAN: &str = r#"
heal-at = "20s"
end-at = "21s"

[knobs]
nodes = 4
prophet-nodes = 1
replicas = 4
shards = 1
keys = 3
clients = 1
think-max = "1s"
store-heartbeat = "3s"
peer-down-time = "30m"
store-down-time = "30m"
starts = ["0s", "0s", "0s", "12s"]

[[fault]]
at = "10s"
fault = "transfer-leader"
node = "node1"

[[fault]]
at = "12s"
fault = "at-probe"
probe = "a replica is ordered for a store whose address may not be saved"
hit = 1
delay = "0s"
further = 3
harm = "kill"
lasts = "8s"
"#;

/// Returns whether the shard gets its fourth replica while Prophet is down.
fn adds_without_prophet(bug: Option<Bug>) -> bool {
    let PlanFile { knobs, plan, .. } = PlanFile::parse(PLAN).unwrap();
    let report = passes(Options { bug, recording: true, ..Options::of_plan(knobs, plan) });
    let recorded = report.recorded.as_ref().expect("the run was recorded");
    assert!(recorded.faults.iter().any(|(_, what)| what.contains("node0")), "{:?}", recorded.faults);
    let mut trace_events = recorded.recording.trace_events.iter();
    let added = trace_events
        .find(|(.., event)| matches!(event, TraceEvent::DescriptorChanged { shard, .. } if shard.peers.len() == 4));
    u128::from(added.expect("Prophet repeats its order").0) < secs(20).as_nanos()
}

#[test]
fn an_order_for_a_new_store_waits_for_its_address() {
    assert!(adds_without_prophet(Some(Bug::AddWithoutAddress)));
    assert!(!adds_without_prophet(None));
}

/// node1 leads the shard, and its disk is slow. node4 registers while node1 is persisting the address of node3.
const TWO_JOIN: &str = r#"
heal-at = "20s"
end-at = "21s"

[knobs]
nodes = 5
prophet-nodes = 1
replicas = 5
shards = 1
keys = 3
clients = 1
think-max = "1s"
store-heartbeat = "100ms"
shard-heartbeat = "100ms"
starts = ["0s", "0s", "0s", "12s", "12400ms"]

[[fault]]
at = "10s"
fault = "transfer-leader"
node = "node1"

[[fault]]
at = "11900ms"
fault = "slow-disk"
node = "node1"
latency = "300ms"
lasts = "3s"
"#;

/// The check is inside the node, which compares the addresses that it considers persisted with the stored row.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn an_address_that_arrives_during_a_write_does_not_count_as_saved() {
    for seed in 0..4 {
        text_must_hold(seed, TWO_JOIN);
    }
}

/// In a restore drill, a copy of the cluster drops its allow-list one minute after it has heard from all nodes. It must
/// not contact the original nodes after that either.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn a_drill_that_lasts_for_minutes_calls_no_original() {
    let mut knobs = Knobs { clients: 1, keys: 1, shards: 1, think_max: secs(5), ..Knobs::usual() };
    knobs.starts = vec![secs(0); knobs.nodes];
    knobs.set(Copies { has_drill: true, ..Copies::default() });
    at_least(&must_hold(knobs, Plan { heal_at: secs(110), ..Plan::empty(secs(111)) }), "drills", 1);
}
