//! Measures the simulator's effectiveness as planted bugs found per CPU minute.

use std::ops::Range;

use clap::Args;
use matrixkv::planted::Bug;
use matrixkv_sim::{
    check::Invariant,
    plan::LENGTH,
    run::{Options, Until},
    search::{
        self,
        mutants::{expected, may_break},
        run,
    },
};
use rustix::time::{ClockId, clock_gettime};

#[derive(Args)]
pub struct Rate {
    /// The seeds that each bug is planted in, as A..B
    #[arg(long, value_parser = super::seeds, default_value = "0..5")]
    seeds: Range<u64>,
    /// How many runs at a time
    #[arg(long, default_value_t = super::cores())]
    jobs: usize,
}

/// Runs every seed with every planted bug, and prints the rate at which bugs are found.
pub fn rate(arguments: &Rate) -> Result<bool, String> {
    super::require_planted_build()?;
    // Skip bugs that break determinism, since detecting them requires comparing two runs.
    let bugs = Bug::ALL.iter().copied().filter(|bug| !expected(*bug).contains(&Invariant::Repeatable));
    let runs: Vec<_> = bugs.flat_map(|bug| arguments.seeds.clone().map(move |seed| (bug, seed))).collect();
    let began = processor_seconds();
    let found = search::map(&(0..runs.len() as u64), arguments.jobs, |number| {
        let (bug, seed) = runs[number as usize];
        let report = run(Options { bug: Some(bug), until: Until::FirstViolation, ..Options::of_seed(seed, LENGTH) });
        report.violations.first().is_some_and(|violation| may_break(bug, violation.invariant)).then(|| bug.name())
    });
    let minutes = (processor_seconds() - began) / 60.0;
    let mut found = Vec::from_iter(found.into_values().flatten());
    let times = found.len();
    found.sort_unstable();
    found.dedup();
    println!("found: {}", found.join(", "));
    println!(
        "{} bugs found, in {times} of {} runs, in {minutes:.1} CPU minutes: {:.1} finds per minute",
        found.len(),
        runs.len(),
        times as f64 / minutes
    );
    Ok(true)
}

/// Returns the CPU time that this process has used so far, summed over all threads.
pub(super) fn processor_seconds() -> f64 {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
}
