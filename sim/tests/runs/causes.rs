//! Checks that a planted bug is detected at its first incorrect step, without needing a fault to expose it to a client,
//! and that the report points to the cause.

use matrixkv::planted::Bug;
use matrixkv_sim::{
    check::Invariant,
    knobs::{Knobs, Mix},
    plan::Plan,
    run::{Options, Report, Until},
    search::run,
};

use crate::support::{LENGTH, busy, eager, splitting};

/// Runs with `bug` and no faults, and asserts that the first violation is of `invariant` and mentions `words`.
fn fails(bug: Bug, knobs: Knobs, invariant: Invariant, words: &str) -> Report {
    let options = Options::of_plan(eager(knobs), Plan::empty(LENGTH));
    let report = run(Options { bug: Some(bug), until: Until::FirstViolation, ..options });
    let first = report.violations.first();
    assert!(first.is_some_and(|first| first.invariant == invariant && first.message.contains(words)), "{report}");
    report
}

#[test]
fn a_missing_sync_is_found_without_a_power_cut() {
    fails(Bug::SkipSync, busy(1), Invariant::Durable, "which no majority");
}

#[test]
fn a_stale_view_is_found_when_the_read_is_answered() {
    fails(Bug::ReadWithoutLeader, busy(1), Invariant::Linearizable, "before the read arrived");
}

#[test]
fn a_version_that_goes_back_is_found_when_it_is_written() {
    fails(Bug::LoseRevision, splitting(1), Invariant::Keys, "after version");
}

#[test]
fn a_retry_that_is_applied_again_is_found_then() {
    fails(Bug::ForgetWriteIds, busy(1), Invariant::Keys, "with an id again");
}

/// The planted bug makes one node's flush resurrect a deleted key.
#[test]
fn replicas_that_differ_are_explained_by_the_key_the_odd_replica_and_its_flushes() {
    let knobs = Knobs { journal_bytes_max: 8 << 10, keys: 50, skew: 1, value_bytes_max: 20, ..busy(1) };
    // Avoid splits and moves. They destroy replicas, whose rows the bug could resurrect first.
    let knobs = Knobs { shard_capacity: 64 << 20, replicas: knobs.nodes, ..knobs };
    // Avoid reads, so that no client sees the key before the replicas are found to differ.
    let knobs = Knobs { mix: Mix::Writes, ..knobs };
    let report = fails(Bug::FlushNoRemovals, knobs, Invariant::Applied, "is the odd replica");
    let message = &report.violations[0].message;
    assert!(message.contains(", key \"") && message.ends_with("has left no row"), "{report}");
    let odd = message.split(' ').find(|word| word.starts_with("node")).expect("it names a node");
    let flush = format!("{odd}: the flush to store.redb ends");
    assert!(report.story.lines.iter().any(|line| line.text == flush), "{report}");
}

/// The node's trace events claim that its entries are durable, so only its messages and its disk reveal the bug.
#[test]
fn a_sync_that_is_only_reported_is_found_without_a_power_cut() {
    fails(Bug::PretendSync, busy(1), Invariant::Durable, "a power cut now would leave");
}
