//! Most members of Prophet lose their disks, after the other one has been away. The administrator asks its node.

use std::collections::BTreeSet;

use matrixkv_sim::{
    fault::{LoseMajority, Loss},
    knobs::Knobs,
    plan::Plan,
    run::{LENGTH, Options},
};

use crate::support::{at_least, busy, millis, must_hold, patient, secs, splitting};

/// Aims at `stopped` and `access`. Seen to fail: `recover-from-own-knowledge`.
#[test]
#[ignore = "long: run by `.ci/run`"]
pub fn the_last_member_has_missed_a_store() {
    let knobs = Knobs { shard_capacity: 64 << 20, ..patient(splitting(1)) };
    let knobs =
        Knobs { nodes: 4, starts: vec![millis(0); 4], has_users: true, clients: 2, think_max: millis(400), ..knobs };
    let disaster = LoseMajority { pick: 4, loss: Loss::Forgotten, down: secs(1) };
    let report = must_hold(knobs, Plan::empty(secs(40)).with(secs(10), disaster));
    at_least(&report, "majorities lost: forgotten", 1);
    at_least(&report, "shards in previews: one-replica", 1);
}

/// Aims at `administration`. Seen to fail: `preview-from-own-routes`.
#[test]
#[ignore = "long: run by `.ci/run`"]
pub fn the_last_member_has_missed_moves() {
    // Few disasters move a shard while the member is away, so the seed changes with each try of a planted bug.
    let (seed, Options { knobs, .. }) = (busy(3).seed, Options::of_seed(116, LENGTH));
    let knobs = Knobs { seed, clients: 2, replicas: 3, ages: false, migrates: false, ..knobs };
    let knobs = Knobs { merge_after: millis(0), split_load: 0, deletes_ranges: false, watches: 0, ..knobs };
    let knobs = Knobs { workloads: BTreeSet::new(), last_faults: Vec::new(), ..knobs };
    // Each further shard is another chance for a stale route to give a wrong fate.
    let wider = Knobs { shards: 16, keys: 32, peer_down_time: secs(1800), ..knobs.clone() };
    for knobs in [wider, knobs] {
        // With this pick the administrator asks the member that was away.
        let disaster = LoseMajority { pick: 0, loss: Loss::Forgotten, down: millis(161) };
        at_least(&must_hold(knobs, Plan::empty(secs(40)).with(secs(8), disaster)), "majorities lost: forgotten", 1);
    }
}
