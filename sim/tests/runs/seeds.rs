//! Fixed seeds of each profile, 69 in all, of which 12 run with every `cargo test`, and a seed that runs twice. A
//! change of the core makes other runs of them; new ones are looked for by `matrixkv-sim hunt`. Seeds that failed once
//! are plans under `sim/tests/regressions/`.

use std::{ops::Range, sync::Mutex, time::Duration};

use matrixkv::probe::{self, Probe};
use matrixkv_sim::{
    plan::Profile,
    record::Counters,
    run::{LENGTH, Options, Verdict, run},
};

use crate::support::share;

type Seeds = [(&'static str, Range<u64>); 5];
const SEEDS: Seeds =
    [("all", 0..4), ("calm", 100..102), ("storm", 200..202), ("disk", 300..302), ("membership", 400..402)];

/// Ordinary seeds alone, so that they show what those reach.
const MORE_SEEDS: Range<u64> = 4..42;

/// Ordinary seeds with an old copy of a folder and with an empty one, which few have.
const FOLDER_SEEDS: [u64; 2] = [45, 57];

/// Ordinary seeds with rare situations of splits, snapshots, recoveries, upgrades and damage.
const RARE_SEEDS: [u64; 26] = [
    42, 44, 50, 53, 58, 68, 72, 18097, 18098, 18106, 18117, 18139, 18215, 18224, 18263, 18278, 18751, 21424, 21428,
    21447, 21449, 21453, 24612, 24621, 24646, 26530,
];

/// The situations that these seeds may miss. A sweep of 500 must reach them all.
const UNREACHED_MAX: usize = 12;

#[test]
fn fixed_seeds_pass() {
    must_pass(SEEDS.iter().flat_map(|(profile, seeds)| seeds.clone().map(|seed| (*profile, seed))));
}

/// A new route or command fails this test until a workload or a fault draws it.
#[test]
#[ignore = "takes a minute: run by `.ci/run`"]
fn more_fixed_seeds_pass_and_draw_every_route_and_command() {
    let counters = must_pass(MORE_SEEDS.chain(FOLDER_SEEDS).chain(RARE_SEEDS).map(|seed| ("all", seed)));
    let unreached = |probes: Vec<Probe>| -> Vec<_> {
        probes.iter().map(|probe| probe.situation).filter(|situation| counters.reaches(situation).runs == 0).collect()
    };
    assert_eq!(unreached(probe::requests()), [""; 0], "no seed has drawn these");
    let rare = unreached(probe::declared());
    assert!(rare.len() <= UNREACHED_MAX, "{} probes were not reached: {rare:#?}", rare.len());
}

/// The counters of all runs together.
fn must_pass(seeds: impl Iterator<Item = (&'static str, u64)>) -> Counters {
    let counters = Mutex::new(Counters::default());
    share(seeds.collect(), |(name, seed)| {
        let profile: Profile = name.parse().expect("it comes with the simulator");
        let report = run(Options::of_profile(seed, LENGTH, &profile));
        assert_eq!(report.verdict(), Verdict::Passed, "profile {name}: {report}");
        counters.lock().expect("no holder panics").add_all(&report.counters);
    });
    counters.into_inner().expect("no holder panics")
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
