//! Shrinks a failing run to the smallest one that still violates the same invariant first. It removes, in this order
//! and until nothing more can go: time, faults, requests of clients, nodes, unusual knobs.
//!
//! Removing something shifts all random choices after it. So a candidate is run with several seeds ([`Options::tries`])
//! before it is given up.
//!
//! Invariants:
//! - the result has failed as it is, and fails again: plan and knobs alone decide a run;
//! - the same input and options give the same result, whatever the number of jobs.

mod judge;
mod passes;

use matrixkv::planted::Bug;

pub use crate::minimise::{Case, Failing};
use crate::{check::Invariant, plan_file::PlanFile};

/// How hard to try.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// Runs at a time.
    pub jobs: usize,
    /// Random numbers that each candidate is tried with, 1 at least.
    pub tries: u64,
    /// The most runs, the first one included.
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
    /// Runs that it took.
    pub runs: u64,
    /// Whether [`Options::runs_max`] or a signal ended it.
    pub gave_up: bool,
}

/// How far it is.
#[derive(Clone, Copy, Debug)]
pub struct Progress {
    /// Runs so far.
    pub runs: u64,
    /// Faults that are left.
    pub faults: usize,
    /// Requests that are left, once they are counted one by one.
    pub requests: Option<usize>,
}

/// Shrinks `case`. Fails if it passes.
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
    /// The file that runs it again.
    pub fn file(&self, about: String) -> PlanFile {
        let Case { knobs, plan } = self.smallest.case.clone();
        PlanFile { about: Some(about), bug: self.bug, breaks: Some(self.breaks), knobs, plan }
    }
}
