//! The mutation test: each bug of [`mod@matrixkv::planted`] is planted alone, and seeds are run until an invariant
//! fails. A bug that no seed finds shows a gap in the checks.

use std::{ops::Range, path::PathBuf, sync::Mutex};

use clap::Args;
use comfy_table::{Table, presets::ASCII_MARKDOWN};
use matrixkv::planted::Bug;
use matrixkv_sim::{
    check::{Invariant, Violation},
    parallel::find_first,
    plan::Profile,
    run::{Options, Report, Until},
    search::{
        mutants::{expected, may_break},
        run,
        scenarios::Length,
        shrink::{self, Case},
    },
};

use super::plans::{self, RUNS_MAX, TRIES};

#[derive(Args)]
pub struct Mutants {
    /// Which seeds to try, as A..B
    #[arg(long, value_parser = super::seeds, default_value = "0..300")]
    seeds: Range<u64>,
    /// Only this bug
    #[arg(long)]
    bug: Option<String>,
    /// Simulated seconds of each seed. Without it a seed takes up to 60
    #[arg(long)]
    seconds: Option<u64>,
    /// Which faults, as for `hunt`; a bug that no seed finds under the first profile is hunted under the next
    #[arg(long, value_delimiter = ',', default_value = "all")]
    profile: Vec<Profile>,
    /// How many at a time
    #[arg(long, default_value_t = super::cores())]
    jobs: usize,
    /// Shrink each failing run, and write the plans into this folder, one file per bug
    #[arg(long)]
    shrink_to: Option<PathBuf>,
}

/// Searches for each bug, and prints a table with one row per bug. Returns whether all were found.
pub fn mutants(arguments: &Mutants) -> Result<bool, String> {
    super::require_planted_build()?;
    let bugs = super::bug(arguments.bug.as_deref())?.map_or_else(|| Bug::ALL.to_vec(), |bug| vec![bug]);
    let (mut table, mut has_found_all) = (Table::new(), true);
    let header = ["bug", "found by seed", "profile", "seeds tried", "invariant", "may break", "left after shrinking"];
    table.load_style(ASCII_MARKDOWN).set_header(header);
    let Range { start, end } = arguments.seeds;
    for bug in bugs {
        let letters = Vec::from_iter(expected(bug).iter().map(|invariant| invariant.letter())).join(" ");
        let Some((index, report)) = arguments.find(bug) else {
            let tried = arguments.profile.len() as u64 * (end - start);
            table.add_row([bug.name(), "never", "", &tried.to_string(), "", &letters, ""]);
            has_found_all = false;
            continue;
        };
        let (seed, profile, violation) = (report.knobs.seed, &arguments.profile[index], &report.violations[0]);
        println!("{}: {violation}", bug.name());
        let tried = (index as u64 * (end - start) + seed - start + 1).to_string();
        let (letter, left) = (violation.invariant.letter(), arguments.shrink(bug, &report, profile)?);
        table.add_row([bug.name(), &seed.to_string(), profile.name(), &tried, letter, &letters, &left]);
    }
    println!("{table}");
    Ok(has_found_all)
}

impl Mutants {
    /// Returns the first run that finds `bug`, with the index of its profile. If there is none, prints the seeds that
    /// violated an invariant that this bug is not expected to break.
    fn find(&self, bug: Bug) -> Option<(usize, Report)> {
        let unexpected = Mutex::new(Vec::new());
        for (index, profile) in self.profile.iter().enumerate() {
            let found = find_first(self.seeds.clone(), self.jobs, |seed| {
                let report = run_with(bug, Options::of_profile(seed, Length::of_flag(self.seconds), profile));
                match report.violations.first()?.invariant {
                    invariant if may_break(bug, invariant) => return Some(report),
                    // The bug tripped an assertion before it reached the check aimed at it.
                    Invariant::Assertion => {}
                    _ => unexpected.lock().expect("no holder panics").push((profile.name(), seed)),
                }
                None
            });
            if let Some((_, report)) = found {
                return Some((index, report));
            }
        }
        let mut unexpected = unexpected.into_inner().expect("no holder panics");
        unexpected.sort_unstable();
        println!("{}: not found; other failures in seeds {unexpected:?}", bug.name());
        None
    }

    /// With `--shrink-to`, shrinks the run that found `bug`, and describes what is left of it.
    fn shrink(&self, bug: Bug, report: &Report, profile: &Profile) -> Result<String, String> {
        // A nondeterministic run cannot be shrunk, because it differs each time.
        let is_repeatable = !expected(bug).contains(&Invariant::Repeatable);
        let Some(folder) = self.shrink_to.as_ref().filter(|_| is_repeatable) else { return Ok(String::new()) };
        let (out, origin) = (folder.join(format!("{}.toml", bug.name())), plans::origin(report.knobs.seed, profile));
        let case = Case { knobs: report.knobs.clone(), plan: report.plan.clone() };
        let options = shrink::Options { jobs: super::cores(), tries: TRIES, runs_max: RUNS_MAX };
        let smallest = plans::shrink_to(&out, case, Some(bug), options, &origin)?.smallest;
        Ok(format!("{}, {} nodes", plans::size(&smallest.plan), smallest.knobs.nodes))
    }
}

/// Runs with `bug` up to the first violation. If the bug breaks determinism, repeats the run and compares the traces.
fn run_with(bug: Bug, options: Options) -> Report {
    let options = Options { bug: Some(bug), until: Until::FirstViolation, ..options };
    let mut report = run(options.clone());
    if expected(bug).contains(&Invariant::Repeatable) {
        let again = run(options);
        if again.trace_hash != report.trace_hash {
            let message = format!("traces {:x?} and {:x?} of one seed", report.trace_hash, again.trace_hash);
            report.violations.insert(0, Violation::new(Invariant::Repeatable, report.simulated, message));
        }
    }
    report
}
