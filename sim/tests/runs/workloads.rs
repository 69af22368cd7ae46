//! Workloads that run alongside the register workload, under faults and with all invariants checked.

use matrixkv_sim::{
    fault::{CutPair, Fault, Isolate, Kill, Pause, PowerLossAll, Split, WallClockStep},
    knobs::{Clients, Knobs},
    plan::Plan,
    run::Report,
    script::{Act, Step},
    target::Target,
    workload::{Commands, Locks, Ttls, ttls::Outage},
};

use crate::support::*;

/// Returns knobs that run `workloads` alongside busy register clients. Shards split only with the set workload.
/// Otherwise one shard holds all keys, so that the faults hit its leader.
fn beside(seed: u64, workloads: &[Clients]) -> Knobs {
    let shard_capacity = if workloads.contains(&Clients::Set) { 1024 } else { 64 << 20 };
    let knobs = Knobs { shard_capacity, think_max: millis(40), ..splitting(seed) };
    Knobs { workloads: workloads.iter().copied().collect(), ..knobs }
}

/// Returns a plan that continuously cycles through leader kills, cut links, partitions, leader isolation, leader pauses
/// and power loss.
fn faults(knobs: &Knobs) -> Plan {
    let (lasts, down) = (knobs.election_timeout() * 2, millis(800));
    repeated(secs(4), millis(1000), 24, |n| {
        let (node, leader) = (n as usize % 5, Target::Leader((n / 6).into()));
        match n % 6 {
            0 => Fault::from(Kill { node: leader, down }),
            1 => CutPair { a: node, b: (node + 2) % 5, lasts }.into(),
            2 => Split { side: vec![node, (node + 1) % 5], lasts }.into(),
            3 => Isolate { node: leader, lasts }.into(),
            4 => Pause { node: leader, lasts }.into(),
            _ => PowerLossAll { down: vec![down; knobs.nodes] }.into(),
        }
    })
}

/// Asserts that all invariants hold under [`faults`], and that each workload completes the given number of operations.
fn must_hold_beside(seed: u64, workloads: &[(Clients, u64)]) -> Report {
    let knobs = beside(seed, &workloads.iter().map(|(workload, _)| *workload).collect::<Vec<_>>());
    let plan = faults(&knobs);
    // The faults leave little time with a leader, so extend the run for each workload to complete enough operations.
    let report = must_hold(knobs, Plan { end_at: plan.end_at + secs(6), ..plan });
    for (workload, done) in workloads {
        at_least(&report, &format!("{workload} done"), *done);
        // Expect a scan through each of the five nodes.
        at_least(&report, &format!("{workload} scans"), 5);
    }
    report
}

/// Aims at the set's contents.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn a_set_that_is_added_to_through_all_faults() {
    must_hold_beside(202, &[(Clients::Set, 15)]);
}

/// Aims at monotonic reads.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn numbers_ascend_through_all_faults() {
    must_hold_beside(305, &[(Clients::Monotonic, 150)]);
}

/// Aims at deleted values that come back.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn keys_deleted_and_made_again_through_all_faults() {
    must_hold_beside(213, &[(Clients::Churn, 150)]);
}

/// No increment is lost, and none is applied twice. Aims at linearizability.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn a_number_is_added_to_through_all_faults() {
    must_hold_beside(210, &[(Clients::Counter, 150)]);
}

#[test]
#[ignore = "long: run by `.ci/run`"]
fn locks_and_counters_through_all_faults() {
    let mut knobs = Knobs { think_max: millis(400), ..beside(214, &[]) };
    knobs.thresholds.clear();
    knobs.set(Locks { takes_locks: true });
    let plan = faults(&knobs);
    let report = must_hold(knobs, plan);
    at_least(&report, "locks granted", 3);
    at_least(&report, "results replayed", 3);
}

#[test]
#[ignore = "long: run by `.ci/run`"]
fn batches_through_all_faults() {
    let mut knobs = Knobs { think_max: millis(400), ..beside(215, &[]) };
    knobs.set(Commands { gathers_calls: true, ..Commands::default() });
    let plan = faults(&knobs);
    at_least(&must_hold(knobs, plan), "calls of a gathering client", 30);
}

#[test]
#[ignore = "long: run by `.ci/run`"]
fn all_workloads_at_once() {
    let endless = [Clients::Monotonic, Clients::Churn, Clients::Counter].map(|workload| (workload, 150));
    must_hold_beside(204, &[&[(Clients::Set, 15)], &endless[..]].concat());
}

/// The register clients have an rng of their own, so a seed gives the same requests with and without other workloads.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn a_run_without_other_workloads_has_none_of_their_counters() {
    let knobs = beside(205, &[]);
    let report = must_hold(knobs, Plan::empty(secs(10)));
    assert!(Clients::ALL.iter().all(|workload| report.counters.get(&format!("{workload} done")) == 0), "{report}");
}

/// Clients concurrently read and compare-and-swap the same two keys.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn clients_race_to_replace_the_same_value() {
    let knobs = eager(Knobs { keys: 2, shards: 1, shard_capacity: 64 << 20, ..busy(206) });
    let swap = |client: usize, n: usize| {
        let rest = millis(if n == 0 { 4000 } else { 5 });
        Step { rest, think: millis(10), node: (client + n) % knobs.nodes, act: Act::Swap(9), key: (client + n) % 2 }
    };
    let asks = |client| (0..300).map(|n| swap(client, n)).collect();
    must_hold(knobs.clone(), Plan::empty(secs(16)).with_scripts(knobs.clients, asks));
}

/// Writes are sent several times. Meanwhile other clients write and delete the same keys, shards split, and leaders are
/// killed. Aims at linearizability.
#[test]
#[ignore = "long: run by `.ci/run`"]
pub fn copies_of_a_write_change_nothing() {
    let knobs = Knobs { keys: 4, shard_capacity: 256, ..splitting(209) };
    let step = |client: usize, n: usize| {
        let act = [Act::SetOnce(9), Act::Get, Act::Delete, Act::Get, Act::Set(9), Act::Get][(client + n) % 6];
        let rest = if n == 0 { secs(4) } else { millis(30) };
        Step { rest, think: millis(40), node: (client + n) % 5, act, key: (client + n / 3) % 4 }
    };
    let asks = |client| (0..400).map(|n| step(client, n)).collect();
    must_hold(knobs.clone(), faults(&knobs).with_scripts(knobs.clients, asks));
}

/// Many values have a TTL, while shards split and their leaders are killed, are isolated and transfer leadership. No
/// value may expire early, and each must be gone soon once the cluster is healthy. Aims at linearizability and
/// liveness.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn ttls_end_through_all_faults() {
    for seed in [207, 208] {
        let knobs = Knobs { keys: 12, shard_capacity: 256, ..splitting(seed) };
        let step = |client: usize, n: usize| {
            let act = match n % 4 {
                0 => Act::SetFor(9, 100 + 130 * (n as u64 % 11)),
                1 if n % 8 == 1 => Act::Swap(9),
                1 => Act::Set(9),
                _ => Act::Get,
            };
            let rest = if n == 0 { secs(4) } else { millis(60) };
            Step { rest, think: millis(40), node: (client + n) % 5, act, key: (7 * client + n / 4) % 12 }
        };
        let asks = |client| (0..400).map(|n| step(client, n)).collect();
        must_hold(knobs.clone(), faults(&knobs).with_scripts(knobs.clients, asks));
    }
}

/// Locks expire on time for reads, scans and conditions, even across a leadership transfer and a split. Aims at
/// liveness.
#[test]
fn locks_end_on_time() {
    let knobs = Knobs { clients: 1, think_max: secs(1), shard_capacity: 64 << 20, ..splitting(211) };
    let report = must_hold(Knobs { workloads: [Clients::Leases].into(), ..knobs }, Plan::empty(secs(8)));
    at_least(&report, "runs whose locks ended on time", 1);
}

/// Runs a short plan in which two wall clocks jump, followed by `outage`.
fn outage_after_clock_steps(seed: u64, outage: Outage) {
    let knobs = Knobs { prophet_nodes: 3, clients: 2, shards: 2, ..on_nodes(3, patient(busy(seed))) };
    let knobs = knobs.with(Ttls { ages: false, outage });
    let step = |node, seconds| WallClockStep { node: Target::Node(node), seconds };
    let report = must_hold(knobs, Plan::empty(secs(8)).with(secs(1), step(0, 3600)).with(secs(2), step(1, i32::MIN)));
    at_least(&report, "outages with checked TTLs and retries", 1);
}

/// TTLs keep running while nodes are down, as measured by a majority of the wall clocks. Write ids do not age during
/// that time.
#[test]
#[ignore = "long: run by `.ci/run`"]
pub fn ttls_and_retries_outlast_a_stop() {
    let outages = [Outage::StopAll, Outage::StopAll, Outage::StopMajority];
    for (seed, outage) in (240..).zip(outages) {
        outage_after_clock_steps(seed, outage);
    }
}

/// TTLs run while all processes are frozen.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn ttls_run_while_nodes_are_frozen() {
    outage_after_clock_steps(244, Outage::FreezeAll);
}

/// A merge that has to wait for an election must not extend any TTL.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn a_merge_waits_for_an_election() {
    outage_after_clock_steps(245, Outage::MergeInElection);
}
