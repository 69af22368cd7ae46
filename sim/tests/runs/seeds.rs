//! Fixed seeds of each profile, 50 in all, of which 12 run with every `cargo test`, and a seed that runs twice. A
//! change of the core makes other runs of them; new ones are looked for by `matrixkv-sim hunt`. Seeds that failed once
//! are plans under `sim/tests/regressions/`.

use std::{ops::Range, time::Duration};

use matrixkv_sim::{
    plan::Profile,
    run::{LENGTH, Options, Verdict, run},
};

use crate::support::share;

type Seeds = [(&'static str, Range<u64>); 5];
const SEEDS: Seeds =
    [("all", 0..4), ("calm", 100..102), ("storm", 200..202), ("disk", 300..302), ("membership", 400..402)];
const MORE_SEEDS: Seeds =
    [("all", 4..18), ("calm", 102..108), ("storm", 202..208), ("disk", 302..308), ("membership", 402..408)];

#[test]
fn fixed_seeds_pass() {
    must_pass(&SEEDS);
}

#[test]
#[ignore = "takes a minute: run by `.ci/run`"]
fn more_fixed_seeds_pass() {
    must_pass(&MORE_SEEDS);
}

fn must_pass(seeds: &Seeds) {
    let seeds = seeds.iter().flat_map(|(profile, seeds)| seeds.clone().map(|seed| (*profile, seed)));
    share(seeds.collect(), |(name, seed)| {
        let profile: Profile = name.parse().expect("it comes with the simulator");
        let report = run(Options::of_profile(seed, LENGTH, &profile));
        assert_eq!(report.verdict(), Verdict::Passed, "profile {name}: {report}");
    });
}

/// Determinism within one process; `matrixkv-sim twice` compares processes and builds.
#[test]
fn the_same_seed_leaves_the_same_trace() {
    let length = Duration::from_secs(20);
    let hash = |seed| run(Options::of_seed(seed, length)).trace_hash;
    let first = hash(100);
    assert_eq!(first, hash(100));
    assert_ne!(first, hash(101));
}
