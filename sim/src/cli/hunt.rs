//! Looks for failures where no run has looked before, as long as one likes, and saves the plan of each. Such a plan is
//! the raw material of a regression: `cargo test` fails until it names the reversal of its fix, or is deleted.

use std::{
    ops::Range,
    path::{Path, PathBuf},
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use clap::Args;
use matrixkv_sim::{
    interrupt::{is_interrupted, unless_interrupted},
    plan_file::PlanFile,
    run::{LENGTH, Report, Verdict, run},
    steer::Source,
    sweep::for_each,
};

use super::plans::{self, REGRESSIONS};

/// Seeds of one profile, before the next one has its turn. A run is steered by those of earlier rounds.
const ROUND: u64 = 10;

#[derive(Args)]
pub struct Hunt {
    /// After how many minutes to stop; Ctrl-C does so at any time, and keeps the failures so far
    #[arg(long, default_value_t = 60)]
    minutes: u64,
    /// How many seeds at a time
    #[arg(long, default_value_t = super::cores())]
    jobs: usize,
    /// Fault profiles, used in turn: steered (guided by the coverage of earlier runs), episodes (the same without
    /// steering), all, calm, storm, disk, membership, or a file like those in cfg/profiles/
    #[arg(long, value_delimiter = ',', default_values = ["steered"])]
    profile: Vec<Source>,
    /// Where failures are kept
    #[arg(long, default_value = REGRESSIONS)]
    keep: PathBuf,
}

/// Hunts; whether nothing failed.
pub fn hunt(arguments: &Hunt) -> Result<bool, String> {
    if arguments.minutes == 0 {
        return Err("--minutes 0 would run no seed; give at least 1".into());
    }
    let began = Instant::now();
    let time = Duration::from_secs(arguments.minutes.saturating_mul(60));
    println!("fresh seeds for {} min, {} at a time", arguments.minutes, arguments.jobs);
    let (mut seeds, mut failed) = (0, 0);
    let mut sources = arguments.profile.clone();
    for (turn, round) in fresh_rounds().enumerate() {
        if began.elapsed() >= time || is_interrupted() {
            break;
        }
        let turn = turn % sources.len();
        let source = &mut sources[turn];
        let reports = run_round(source, &round, arguments)?;
        source.learn(&reports);
        seeds += reports.len();
        failed += reports.iter().filter(|report| report.verdict() != Verdict::Passed).count();
        println!("{seeds} seeds in {:.0} min, {failed} failed", began.elapsed().as_secs_f64() / 60.0);
    }
    println!("{}: {} of {seeds} seeds passed", super::verdict(failed == 0), seeds - failed);
    Ok(failed == 0)
}

/// Seeds that no run had before: the clock counts them up, and a millisecond is shorter than a round.
fn fresh_rounds() -> impl Iterator<Item = Range<u64>> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).map_or(1, |since| since.as_millis() as u64);
    (now..).step_by(ROUND as usize).map(|first| first..first + ROUND)
}

/// The reports of the seeds that have finished. Each failure is saved at once, since no seed repeats a steered run.
fn run_round(source: &Source, seeds: &Range<u64>, arguments: &Hunt) -> Result<Vec<Report>, String> {
    let reports = std::sync::Mutex::new(Vec::new());
    for_each(seeds, arguments.jobs, |seed| {
        let options = source.options(seed, LENGTH);
        let Some(report) = unless_interrupted(|| run(options)) else { return };
        let report = report_failure(report, source.name(), &arguments.keep);
        reports.lock().expect("no worker panics").push(report);
    });
    reports.into_inner().expect("no worker panics").into_iter().collect()
}

/// Saves and prints a run, unless it has passed.
fn report_failure(mut report: Report, name: &str, folder: &Path) -> Result<Report, String> {
    if report.verdict() != Verdict::Passed {
        let kept = keep(&report, name, folder);
        // Without a file the report prints the plan itself.
        report.plan_file = kept.as_ref().ok().cloned();
        println!("{report}");
        println!("kept as {}", kept?.display());
    }
    Ok(report)
}

fn keep(report: &Report, name: &str, folder: &Path) -> Result<PathBuf, String> {
    let seed = report.knobs.seed;
    let why = report.violations.first().map_or("undecided".to_owned(), ToString::to_string);
    let about = Some(format!("seed {seed} under {name}: {why}"));
    let path = folder.join(format!("{name}-{seed}.toml"));
    let file = PlanFile { about, bug: None, breaks: None, knobs: report.knobs.clone(), plan: report.plan.clone() };
    plans::write(&path, &file.text()?)?;
    Ok(path)
}
