//! Shrinks a failing run to the smallest one whose first violation is of the same invariant. It repeatedly removes, in
//! this order: time, faults, client requests, nodes and unusual knobs.
//!
//! Removing something shifts all later random choices, so a candidate is run with several seeds ([`Options::tries`])
//! before it is rejected.
//!
//! Invariants:
//! - the result has been seen to fail and will fail again, because the plan and knobs alone determine a run;
//! - the same input and options give the same result, whatever the number of jobs.

mod judge;
mod passes;

use matrixkv::planted::Bug;

pub use crate::minimise::{Case, Failing};
use crate::{check::Invariant, plan_file::PlanFile};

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

/// The result of shrinking.
#[derive(Clone, Debug)]
pub struct Shrunk {
    /// The smallest run.
    pub smallest: Failing,
    /// The violated invariant.
    pub breaks: Invariant,
    /// The bug that was planted.
    pub bug: Option<Bug>,
    /// Number of runs used.
    pub runs: u64,
    /// Whether shrinking stopped early, because of [`Options::runs_max`] or a signal.
    pub gave_up: bool,
}

/// A progress report during shrinking.
#[derive(Clone, Copy, Debug)]
pub struct Progress {
    /// Runs so far.
    pub runs: u64,
    /// Faults that are left.
    pub faults: usize,
    /// Requests that are left, once the plan lists them individually.
    pub requests: Option<usize>,
}

/// Shrinks `case`. Returns an error if the case does not fail, or if its first run is interrupted.
pub fn shrink(
    case: Case,
    bug: Option<Bug>,
    options: Options,
    show_progress: &dyn Fn(Progress),
) -> Result<Shrunk, String> {
    let first = judge::run_once(&case, bug).ok_or("interrupted during the first run, so nothing is shrunk")?;
    let Some(violation) = first.violations.first() else {
        return Err(format!("nothing to shrink: {}", first.summary()));
    };
    let breaks = violation.invariant;
    let mut judge = judge::Judge::new(bug, breaks, options, show_progress);
    let mut best = Failing { case, report: first };
    passes::all(&mut judge, &mut best);
    Ok(Shrunk { smallest: best, breaks, bug, runs: judge.runs(), gave_up: judge.gave_up() })
}

impl Shrunk {
    /// Returns a plan file that reproduces the smallest run.
    pub fn file(&self, about: String) -> PlanFile {
        let Case { knobs, plan } = self.smallest.case.clone();
        PlanFile { about: Some(about), bug: self.bug, breaks: Some(self.breaks), knobs, plan }
    }
}
