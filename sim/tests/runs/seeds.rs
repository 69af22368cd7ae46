//! Runs fixed seeds of each profile, one of each in every `cargo test`, and checks that a seed is deterministic. Any
//! change to the core changes what a seed does, so no seed is chosen for what it happens to cover. `matrixkv-sim hunt`
//! tries new seeds.

use std::{ops::Range, path::Path, sync::Mutex, time::Duration};

use matrixkv::probe;
use matrixkv_sim::{
    knobs::Knobs,
    plan::{LENGTH, Plan, Profile},
    plan_file::PlanFile,
    record::Counters,
    run::{Options, Until},
    search::run,
};

use crate::support::{busy, passes_as, share};

type Seeds = [(&'static str, Range<u64>); 5];
const SEEDS: Seeds =
    [("all", 0..8), ("calm", 100..102), ("storm", 200..202), ("disk", 300..302), ("membership", 400..402)];

#[test]
fn fixed_seeds_pass() {
    must_pass(SEEDS.iter().map(|(profile, seeds)| (*profile, seeds.start)));
}

#[test]
#[ignore = "takes a minute: run by `.ci/run`"]
fn more_fixed_seeds_pass() {
    must_pass(SEEDS.iter().flat_map(|(profile, seeds)| seeds.clone().skip(1).map(|seed| (*profile, seed))));
}

/// Not run in CI, where the runs of `scenarios.rs` cover more in the same time.
#[test]
#[ignore = "long: run by `just soak`"]
fn further_mixed_seeds_pass() {
    must_pass((8..28).map(|seed| ("all", seed)));
}

/// A new route or command fails this test until a workload or a fault draws it.
#[test]
#[ignore = "long: run by `just soak`"]
fn ordinary_seeds_draw_every_route_and_command() {
    let counters = must_pass((32000..32400).map(|seed| ("all", seed)));
    let situations = probe::route_and_command_probes().into_iter().map(|probe| probe.description);
    let unreached: Vec<_> = situations.filter(|situation| counters.reaches(situation).runs == 0).collect();
    assert_eq!(unreached, [""; 0], "no seed has drawn these");
}

/// Asserts that all `seeds` pass, and returns the sum of their counters.
fn must_pass(seeds: impl Iterator<Item = (&'static str, u64)>) -> Counters {
    let counters = Mutex::new(Counters::default());
    share(seeds.collect(), |(name, seed)| {
        let profile: Profile = name.parse().expect("it comes with the simulator");
        let report = passes_as(&format!("profile {name}"), Options::of_profile(seed, LENGTH, &profile));
        counters.lock().expect("no holder panics").add_all(&report.counters);
    });
    counters.into_inner().expect("no holder panics")
}

/// A hunt checks the history incrementally, and `run` must reproduce its failures without doing so.
#[test]
fn checks_during_a_run_leave_its_trace_alone() {
    let plan = "heal-at = '9s'\nend-at = '10s'\n\
                knobs = { nodes = 3, clients = 1, workloads = ['transactions'], journal-bytes-max = 8192 }";
    let PlanFile { knobs, plan, .. } = PlanFile::parse(plan).unwrap();
    let hash = |until| run(Options { until, ..Options::of_plan(knobs.clone(), plan.clone()) }).trace_hash;
    assert_eq!(hash(Until::FirstViolation), hash(Until::End));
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

#[test]
fn every_seed_takes_the_seconds_that_are_given() {
    let length = |seed: u64, flags: &[&str]| {
        let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_matrixkv-sim"));
        let output = command.args(["plan", "--seed", &seed.to_string()]).args(flags).output().unwrap();
        PlanFile::parse(str::from_utf8(&output.stdout).unwrap()).unwrap().plan.end_at
    };
    for seed in 0..30 {
        assert_eq!(length(seed, &["--seconds", "600"]), Duration::from_secs(600), "seed {seed}");
    }
    assert!((0..30).any(|seed| length(seed, &[]) < LENGTH), "without the flag most seeds are short");
}

#[test]
#[ignore = "long: run by `.ci/run`"]
fn the_simulator_waits_for_its_children_if_its_parent_ignores_sigchld() {
    let script = "trap '' CHLD; exec \"$0\" twice --seed 100 --seconds 2";
    // Use bash, because unlike dash it lets its child inherit an ignored SIGCHLD.
    let mut bash = std::process::Command::new("bash");
    let output = bash.args(["-c", script, env!("CARGO_BIN_EXE_matrixkv-sim")]).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn the_log_of_a_run_names_its_nodes_and_leaves_the_trace_alone() {
    let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("nodes-{}.log", std::process::id()));
    let options = Options::of_plan(Knobs { clients: 1, ..busy(8) }, Plan::empty(Duration::from_secs(3)));
    let logged = run(Options { log: Some(path.clone()), ..options.clone() });
    let log = std::fs::read_to_string(&path).unwrap();
    std::fs::remove_file(path).unwrap();
    assert!(log.contains(" node0 INFO starting") && log.contains(" node2 INFO starting"), "{log}");
    assert_eq!(logged.trace_hash, run(options).trace_hash);
}
