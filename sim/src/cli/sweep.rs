//! The `sweep` subcommand, which runs many seeds, prints a line for each, and ends with the verdict.

use std::{
    collections::BTreeSet,
    ops::Range,
    path::{Path, PathBuf},
};

use clap::Args;
use matrixkv::planted::Bug;
use matrixkv_sim::{
    interrupt,
    knobs::Knobs,
    plan::Profile,
    plan_file::PlanFile,
    run::{Options, Verdict},
    search::{
        scenarios::Length,
        sweep::{Totals, run_seeds},
    },
};

use super::output::Output;

#[derive(Args)]
pub struct Arguments {
    /// Which seeds, as A..B (B is not run)
    #[arg(long, value_parser = super::seeds)]
    seeds: Range<u64>,
    /// How many at a time
    #[arg(long, default_value_t = super::cores())]
    jobs: usize,
    /// Simulated seconds of each seed. Without it a seed takes up to 60
    #[arg(long)]
    seconds: Option<u64>,
    /// Which faults: all, crossed, focused, calm, storm, disk, membership, limits, or a file like those in cfg/profiles/
    #[arg(long, default_value = "all")]
    profile: Profile,
    /// Run this plan with each seed, instead of the seed's own knobs and faults
    #[arg(long, conflicts_with_all = ["seconds", "profile"])]
    plan: Option<PathBuf>,
    /// Print how many seeds reached each probe, and the sums of all counters
    #[arg(long, short)]
    verbose: bool,
    #[command(flatten)]
    output: Output,
}

/// Runs the sweep. Returns whether the seeds that finished all passed, with enough coverage.
pub fn sweep(arguments: &Arguments) -> Result<bool, String> {
    let Arguments { seeds, jobs, profile, .. } = arguments;
    let length = Length::of_flag(arguments.seconds);
    if let Some(path) = &arguments.plan {
        return sweep_plan(arguments, path);
    }
    println!("seeds {}..{}, {jobs} at a time, {length} of simulated time each", seeds.start, seeds.end);
    println!("profile {profile}");
    let totals = run_seeds(seeds, *jobs, |seed| Options::of_profile(seed, length, profile));
    let mut details = Vec::new();
    if totals.requires_all_probes(profile, length.longest()) {
        details.push(totals.describe_probes());
    }
    conclude(arguments, &totals, &details, &totals.complaints(profile, length.longest()))
}

/// Runs the plan at `path` with each seed.
fn sweep_plan(arguments: &Arguments, path: &Path) -> Result<bool, String> {
    let PlanFile { bug, knobs, plan, .. } = PlanFile::read(path)?;
    let bug = super::bug(bug.map(Bug::name))?;
    plan.warnings().for_each(|warning| println!("{warning}"));
    let Arguments { seeds, jobs, .. } = arguments;
    println!("seeds {seeds:?} of {}, {jobs} at a time", path.display());
    let totals = run_seeds(seeds, *jobs, |seed| Options {
        bug,
        ..Options::of_plan(Knobs { seed, ..knobs.clone() }, plan.clone())
    });
    // A plan whose faults were all skipped passes too, so its author has to see these counts.
    let kinds: BTreeSet<_> = plan.faults.iter().map(|timed| timed.fault.name()).collect();
    let count = |kind| {
        format!("fault {kind}: {} injected, {} skipped", totals.counters.faults(kind), totals.counters.skips(kind))
    };
    let details: Vec<_> = kinds.into_iter().map(count).collect();
    conclude(arguments, &totals, &details, &totals.failures())
}

/// Writes the result files and prints the verdict. Without `--verbose`, `details` replace the full list of probes and
/// counters.
fn conclude(arguments: &Arguments, totals: &Totals, details: &[String], complaints: &[String]) -> Result<bool, String> {
    // Write the files first. A signal may have killed the reader of stdout, in which case the next print terminates
    // this process.
    let written = arguments.output.write(&totals.results);
    if arguments.verbose {
        print!("{}\n{}", totals.describe_probes(), totals.counters);
    } else {
        details.iter().for_each(|detail| println!("{detail}"));
    }
    println!("{}", totals.describe_speed());
    complaints.iter().for_each(|complaint| println!("{complaint}"));
    let passed = totals.seeds_with(Verdict::Passed).len() as u64;
    let mut counts = format!("{passed} of {} seeds passed", totals.seeds);
    if passed == totals.seeds && !complaints.is_empty() {
        counts += ", but they tested too little";
    }
    if interrupt::is_interrupted() {
        counts += &format!(", and {} more did not finish", arguments.seeds.end - arguments.seeds.start - totals.seeds);
    }
    println!("{}: {counts}", super::verdict(complaints.is_empty()));
    written.map(|()| complaints.is_empty())
}
