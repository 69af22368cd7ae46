//! Looks for failures where no run has looked before, as long as one likes, and saves the plan of each. Such a plan is
//! the raw material of a regression: `cargo test` fails until it names the reversal of its fix, or is deleted.

use std::{
    ops::Range,
    path::{Path, PathBuf},
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use clap::Args;
use matrixkv_sim::{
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
    /// After how many minutes to stop; Ctrl-C does so at any time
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
    let (began, time) = (Instant::now(), Duration::from_secs(arguments.minutes * 60));
    let (mut seeds, mut failed) = (0, 0);
    let mut sources = arguments.profile.clone();
    for (turn, round) in fresh_rounds().enumerate() {
        if began.elapsed() >= time {
            break;
        }
        let turn = turn % sources.len();
        let source = &mut sources[turn];
        let failures = failures(source, &round, arguments.jobs);
        seeds += ROUND;
        failed += failures.len();
        for mut report in failures {
            let kept = keep(&report, source.name(), &arguments.keep);
            // Without a file the report prints the plan itself.
            report.plan_file = kept.as_ref().ok().cloned();
            println!("{report}");
            println!("kept as {}", kept?.display());
        }
        println!("{seeds} seeds in {:.0} min, {failed} failed", began.elapsed().as_secs_f64() / 60.0);
    }
    Ok(failed == 0)
}

/// Seeds that no run had before: the clock counts them up, and a millisecond is shorter than a round.
fn fresh_rounds() -> impl Iterator<Item = Range<u64>> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).map_or(1, |since| since.as_millis() as u64);
    (now..).step_by(ROUND as usize).map(|first| first..first + ROUND)
}

fn failures(source: &mut Source, seeds: &Range<u64>, jobs: usize) -> Vec<Report> {
    let reports = std::sync::Mutex::new(Vec::new());
    for_each(seeds, jobs, |seed| {
        let report = run(source.options(seed, LENGTH));
        reports.lock().expect("no worker panics").push(report);
    });
    let mut reports = reports.into_inner().expect("no worker panics");
    source.learn(&reports);
    reports.retain(|report| report.verdict() != Verdict::Passed);
    reports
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
