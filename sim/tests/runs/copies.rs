//! Data folders are put back in a side cluster. The regressions have the cases with old copies and forked logs.

use matrixkv_sim::{
    knobs::Knobs,
    plan::Plan,
    workload::{Copies, copies::PutBack},
};

use crate::support::{at_least, must_hold, secs};

/// The first cluster has next to nothing to do.
fn must_hold_with(put_back: PutBack) {
    let knobs = Knobs { nodes: 3, starts: vec![secs(0); 3], shards: 1, keys: 1, clients: 1, ..Knobs::usual() };
    let report = must_hold(knobs.with(Copies { has_drill: false, put_back }), Plan::empty(secs(1)));
    at_least(&report, &format!("folders put back: {put_back}"), 1);
}

/// Aims at D, V and `stopped`.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn a_cluster_returns_from_skewed_snapshots() {
    must_hold_with(PutBack::Snapshots);
}

/// Aims at V.
#[test]
fn a_member_that_a_recovery_drops_votes_again() {
    must_hold_with(PutBack::DroppedMember);
}

/// Aims at `stopped`.
#[test]
fn a_copy_from_a_drill_ends_no_sound_node() {
    must_hold_with(PutBack::DrilledCopy);
}
