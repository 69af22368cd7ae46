//! The mutation test: each bug of [`mod@matrixkv::planted`] is planted alone, and seeds are run until an invariant
//! fails. A bug that no seed finds shows a gap in the checks.

use std::{fmt, ops::Range};

use comfy_table::{Table, presets::ASCII_MARKDOWN};
use matrixkv::planted::Bug;

use crate::{
    check::{Invariant, Violation},
    plan::Profile,
    run::{Options, Report, Until, run},
    scenarios::Length,
    search,
    shrink::{self, Case, Progress, Shrunk, shrink},
};

pub use crate::bugs::expected;

/// Returns whether `bug` is expected to violate `invariant`. A bug that breaks linearizability may also break
/// transactions, backups and durability.
pub fn may_break(bug: Bug, invariant: Invariant) -> bool {
    let is_of_a_workload = matches!(invariant, Invariant::Transactions | Invariant::Backup | Invariant::Durable);
    expected(bug).contains(&invariant) || is_of_a_workload && expected(bug).contains(&Invariant::Linearizable)
}

/// The result for one bug.
#[derive(Clone, Debug)]
pub struct Mutant {
    /// The bug.
    pub bug: Bug,
    /// The run that found the bug, and the profile that generated it.
    pub found_by: Option<(Report, Profile)>,
    /// Number of seeds run, across all profiles.
    pub tried: u64,
    /// Profiles and seeds that violated an invariant that this bug is not expected to break.
    pub misfires: Vec<(String, u64)>,
    /// The run after shrinking, if it was shrunk.
    pub left: Option<Shrunk>,
}

/// The settings of a search for planted bugs.
#[derive(Clone, Debug)]
pub struct Hunt {
    /// The seeds to try, in order.
    pub seeds: Range<u64>,
    /// Simulated duration of each run.
    pub length: Length,
    /// The profiles that generate the runs. Each is tried only if the earlier ones did not find the bug.
    pub profiles: Vec<Profile>,
    /// Number of seeds run in parallel. It does not affect which seed is reported.
    pub jobs: usize,
}

impl Hunt {
    fn runs(&self, bug: Bug, profile: &Profile, seeds: Range<u64>) -> Vec<Report> {
        let reports = search::map(&seeds, self.jobs, |seed| {
            let options = Options {
                bug: Some(bug),
                until: Until::FirstViolation,
                ..Options::of_profile(seed, self.length, profile)
            };
            let report = run(options.clone());
            if expected(bug).contains(&Invariant::Repeatable) { demand_the_same(report, options) } else { report }
        });
        reports.into_values().collect()
    }
}

/// Repeats the run that produced `report`, and adds a violation if the trace differs.
fn demand_the_same(mut report: Report, options: Options) -> Report {
    let again = run(options);
    if again.trace_hash != report.trace_hash {
        let message = format!("traces {:x?} and {:x?} of one seed", report.trace_hash, again.trace_hash);
        report.violations.insert(0, Violation::new(Invariant::Repeatable, report.simulated, message));
    }
    report
}

/// Plants `bug`, and runs seeds until one finds it or all have been tried.
pub fn hunt(bug: Bug, setup: &Hunt) -> Mutant {
    let mut mutant = Mutant { bug, found_by: None, tried: 0, misfires: Vec::new(), left: None };
    for profile in setup.profiles.clone() {
        mutant.found_by = mutant.hunt_in(&profile, setup).map(|report| (report, profile));
        if mutant.found_by.is_some() {
            break;
        }
    }
    mutant
}

impl Mutant {
    fn hunt_in(&mut self, profile: &Profile, setup: &Hunt) -> Option<Report> {
        let jobs = setup.jobs.max(1);
        for first in setup.seeds.clone().step_by(jobs) {
            let reports = setup.runs(self.bug, profile, first..(first + jobs as u64).min(setup.seeds.end));
            for report in reports {
                self.tried += 1;
                match report.violations.first() {
                    Some(violation) if may_break(self.bug, violation.invariant) => return Some(report),
                    // The bug tripped an assertion before it reached the check aimed at it.
                    Some(violation) if violation.invariant == Invariant::Assertion => {}
                    Some(_) => self.misfires.push((profile.name().to_owned(), report.knobs.seed)),
                    None => {}
                }
            }
        }
        None
    }

    /// Shrinks the run that found the bug, if there is one.
    pub fn shrink(&mut self, options: shrink::Options, progress: &dyn Fn(Progress)) -> Result<(), String> {
        let Some((report, _)) = &self.found_by else { return Ok(()) };
        if expected(self.bug).contains(&Invariant::Repeatable) {
            // A nondeterministic run cannot be shrunk, because it differs each time.
            return Ok(());
        }
        let case = Case { knobs: report.knobs.clone(), plan: report.plan.clone() };
        self.left = Some(shrink(case, Some(self.bug), options, progress)?);
        Ok(())
    }

    fn left(&self) -> String {
        let Some(Shrunk { smallest, .. }) = &self.left else { return String::new() };
        let Case { knobs, plan } = &smallest.case;
        let requests = plan.requests().map_or("all".into(), |requests| requests.to_string());
        let faults = plan.faults.len();
        format!("{faults} fault{}, {requests} requests, {} nodes", if faults == 1 { "" } else { "s" }, knobs.nodes)
    }
}

/// Formats the results as a table with one row per bug.
pub fn table(mutants: &[Mutant]) -> impl fmt::Display {
    let mut table = Table::new();
    let header = ["bug", "found by seed", "profile", "seeds tried", "invariant", "may break", "left after shrinking"];
    table.load_style(ASCII_MARKDOWN).set_header(header);
    for mutant in mutants {
        let first =
            mutant.found_by.as_ref().map(|(report, profile)| (report.knobs.seed, profile, &report.violations[0]));
        table.add_row([
            mutant.bug.name().to_owned(),
            first.map_or("never".into(), |(seed, ..)| seed.to_string()),
            first.map_or(String::new(), |(_, profile, _)| profile.name().to_owned()),
            mutant.tried.to_string(),
            first.map_or(String::new(), |(.., violation)| violation.invariant.letter().to_owned()),
            expected(mutant.bug).iter().map(|invariant| invariant.letter()).collect::<Vec<_>>().join(" "),
            mutant.left(),
        ]);
    }
    table
}
