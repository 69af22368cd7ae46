//! Tests example programs against a failing cluster, using only the public testing API. Each example has a buggy and a
//! correct version. `api` tests the API itself, `report` its reports, and `command` tests `matrixkv-sim chaos --
//! COMMAND`.

#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "a test runs on the real world")]

mod api;
mod cache;
mod command;
mod examples;
mod lock;
mod payment;
mod plain_tokio;
mod report;
#[path = "../../../tests/support/skipped.rs"]
mod skipped;
mod visits;

use matrixkv_sim::testing::{Sim, Test};

/// The seeds that the correct version of each example must pass. Set `MATRIXKV_SEED` to run more.
const SEEDS: std::ops::Range<u64> = 0..20;

/// Asserts that `test` fails with `message` within 20 seeds, and that the failure shrinks to between one and three
/// faults.
#[track_caller]
fn must_fail<F: Future<Output = ()> + 'static>(message: &str, test: impl Fn(Sim) -> F + Send + Sync + 'static) {
    let failure = Test::new().seeds(0..20).try_run(test).expect_err("no seed finds the mistake");
    println!("{failure}");
    assert!(failure.message().contains(message) && (1..=3).contains(&failure.faults().len()));
}
