//! Runs shrinking candidates in parallel, and returns the first that still fails.

use matrixkv::planted::Bug;

use super::{Case, Failing, Options, Progress};
use crate::{
    check::Invariant,
    interrupt::{is_interrupted, unless_interrupted},
    knobs::Knobs,
    parallel::find_first,
    run::{self, Report, Until, run},
};

/// Runs candidates within a budget of runs.
pub struct Judge<'a> {
    bug: Option<Bug>,
    /// The invariant that a candidate must violate first.
    breaks: Invariant,
    /// The number of seeds that each candidate is run with.
    tries: u64,
    options: Options,
    show_progress: &'a dyn Fn(Progress),
    runs: u64,
}

/// Runs `case` once. Returns `None` if a signal interrupts it.
pub fn run_once(case: &Case, bug: Option<Bug>) -> Option<Report> {
    let options = run::Options::of_plan(case.knobs.clone(), case.plan.clone());
    unless_interrupted(move || run(run::Options { bug, until: Until::FirstViolation, ..options }))
}

impl<'a> Judge<'a> {
    pub fn new(bug: Option<Bug>, breaks: Invariant, options: Options, show_progress: &'a dyn Fn(Progress)) -> Self {
        let tries = options.tries.min(options.runs_max.saturating_sub(1)).max(1);
        Judge { bug, breaks, tries, options, show_progress, runs: 1 }
    }

    /// Returns the number of runs charged to the budget. Speculative runs of parallel jobs are not charged, because the
    /// result would then depend on the number of jobs.
    pub fn runs(&self) -> u64 {
        self.runs
    }

    pub fn gave_up(&self) -> bool {
        self.cases_left() == 0 || is_interrupted()
    }

    /// Returns how many more candidates the budget allows, each with all its tries.
    fn cases_left(&self) -> usize {
        (self.options.runs_max.saturating_sub(self.runs) / self.tries) as usize
    }

    pub fn show_progress(&self, best: &Failing) {
        let plan = &best.case.plan;
        (self.show_progress)(Progress { runs: self.runs, faults: plan.faults.len(), requests: plan.requests() });
    }

    /// Returns the first of `cases` that still fails, with its index.
    pub fn first_failing(&mut self, cases: &[Case]) -> Option<(usize, Failing)> {
        if self.gave_up() {
            return None;
        }
        let count = cases.len().min(self.cases_left());
        // The threads cannot share `show_progress`, so they get the other fields.
        let Judge { bug, breaks, tries, .. } = *self;
        let found = find_first(0..count as u64, self.options.jobs.min(count), |index| {
            try_case(&cases[index as usize], bug, breaks, tries)
        });
        self.runs += found.as_ref().map_or(count as u64, |(index, _)| index + 1) * tries;
        found.map(|(index, failing)| (index as usize, failing))
    }
}

/// Runs `case` with up to `tries` seeds, until its first violation is of the invariant `breaks`.
fn try_case(case: &Case, bug: Option<Bug>, breaks: Invariant, tries: u64) -> Option<Failing> {
    (0..tries).find_map(|salt| {
        let seed = case.knobs.seed.wrapping_add(salt);
        let case = Case { knobs: Knobs { seed, ..case.knobs.clone() }, plan: case.plan.clone() };
        let report = run_once(&case, bug)?;
        let same = report.violations.first().is_some_and(|violation| violation.invariant == breaks);
        same.then_some(Failing { case, report })
    })
}
