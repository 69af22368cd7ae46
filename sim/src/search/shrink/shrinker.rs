//! Keeps the smallest failing run, and tries edits of it in parallel, within a budget of runs.

use matrixkv::planted::Bug;

use crate::{
    interrupt::{is_interrupted, unless_interrupted},
    minimise::Case,
    parallel::find_first,
    plan::Plan,
    run::{self, Report, Until},
    search::run,
};

/// Limits on the effort spent shrinking.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// Number of parallel runs.
    pub jobs: usize,
    /// Number of seeds that each candidate is tried with, at least 1.
    pub tries: u64,
    /// Maximum number of runs, including the first.
    pub runs_max: u64,
}

/// The state of a search for a smaller run.
pub struct Shrinker<'a> {
    /// The smallest failing run so far. A candidate must first violate the same invariant.
    pub best: Report,
    /// The number of runs charged to the budget. Speculative runs of parallel jobs are not charged, because the result
    /// would then depend on the number of jobs.
    pub runs: u64,
    pub options: Options,
    pub show_progress: &'a dyn Fn(u64, &Plan),
}

/// Runs `case` once. Returns `None` if a signal interrupts it.
pub fn run_once(case: Case, bug: Option<Bug>) -> Option<Report> {
    let options = run::Options::of_plan(case.knobs, case.plan);
    unless_interrupted(move || run(run::Options { bug, until: Until::FirstViolation, ..options }))
}

impl Shrinker<'_> {
    pub fn gave_up(&self) -> bool {
        self.cases_left() == 0 || is_interrupted()
    }

    /// Returns how many more candidates the budget allows, each with all its tries.
    fn cases_left(&self) -> usize {
        (self.options.runs_max.saturating_sub(self.runs) / self.options.tries) as usize
    }

    fn edited(&self, edit: impl FnOnce(&mut Case)) -> Case {
        let mut case = Case { knobs: self.best.knobs.clone(), plan: self.best.plan.clone() };
        edit(&mut case);
        case
    }

    /// Applies `edit` to the best run if that still fails, and returns whether it does. An edit that changes nothing
    /// costs no run.
    pub fn try_edit(&mut self, edit: impl Fn(&mut Case)) -> bool {
        let Case { knobs, plan } = self.edited(&edit);
        knobs == self.best.knobs && plan == self.best.plan || self.try_each(&[()], |case, ()| edit(case)).is_some()
    }

    /// Applies `edit` to the best run with the first of `choices` that still fails, and returns that choice's index.
    pub fn try_each<T>(&mut self, choices: &[T], edit: impl Fn(&mut Case, &T)) -> Option<usize> {
        if self.gave_up() {
            return None;
        }
        let affordable = choices.iter().take(self.cases_left());
        let cases: Vec<_> = affordable.map(|choice| self.edited(|case| edit(case, choice))).collect();
        let (bug, breaks, Options { jobs, tries, .. }) =
            (self.best.bug, self.best.violations[0].invariant, self.options);
        let found = find_first(0..cases.len() as u64, jobs.min(cases.len()), |index| {
            (0..tries).find_map(|salt| {
                let mut case = cases[index as usize].clone();
                case.knobs.seed = case.knobs.seed.wrapping_add(salt);
                let report = run_once(case, bug)?;
                (report.violations.first()?.invariant == breaks).then_some(report)
            })
        });
        self.runs += found.as_ref().map_or(cases.len() as u64, |(index, _)| index + 1) * tries;
        let (index, smaller) = found?;
        self.best = smaller;
        (self.show_progress)(self.runs, &self.best.plan);
        Some(index as usize)
    }
}
