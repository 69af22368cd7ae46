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

/// Whether `bug` may violate this invariant. A wrong register also means wrong transactions and backups.
pub fn may_break(bug: Bug, invariant: Invariant) -> bool {
    let is_of_a_workload = matches!(invariant, Invariant::Transactions | Invariant::Backup | Invariant::Durable);
    expected(bug).contains(&invariant) || is_of_a_workload && expected(bug).contains(&Invariant::Linearizable)
}

/// The result for one bug.
#[derive(Clone, Debug)]
pub struct Mutant {
    /// The bug.
    pub bug: Bug,
    /// The run that found it, and where it came from.
    pub found_by: Option<(Report, Profile)>,
    /// Seeds that were run, from all profiles.
    pub tried: u64,
    /// Profiles and seeds that failed for another reason than this bug can have.
    pub misfires: Vec<(String, u64)>,
    /// The run after shrinking, if it was shrunk.
    pub left: Option<Shrunk>,
}

/// Where bugs are hunted.
#[derive(Clone, Debug)]
pub struct Hunt {
    /// Which seeds, from the first on.
    pub seeds: Range<u64>,
    /// Simulated time of each.
    pub length: Length,
    /// Where the runs come from: what is not found in those of the first is hunted in those of the next.
    pub profiles: Vec<Profile>,
    /// How many seeds are run at a time. It does not change which one is found.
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

/// The run that gave `report` gives the same trace once more.
fn demand_the_same(mut report: Report, options: Options) -> Report {
    let again = run(options);
    if again.trace_hash != report.trace_hash {
        let message = format!("traces {:x?} and {:x?} of one seed", report.trace_hash, again.trace_hash);
        report.violations.insert(0, Violation::new(Invariant::Repeatable, report.simulated, message));
    }
    report
}

/// Hunts `bug`.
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
                    // The bug has run, but has not reached its own check.
                    Some(violation) if violation.invariant == Invariant::Assertion => {}
                    Some(_) => self.misfires.push((profile.name().to_owned(), report.knobs.seed)),
                    None => {}
                }
            }
        }
        None
    }

    /// Shrinks the run that found it.
    pub fn shrink(&mut self, options: shrink::Options, progress: &dyn Fn(Progress)) -> Result<(), String> {
        let Some((report, _)) = &self.found_by else { return Ok(()) };
        if expected(self.bug).contains(&Invariant::Repeatable) {
            // Such a run differs each time.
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

/// The table of a hunt.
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
