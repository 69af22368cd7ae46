//! Shrinks a failing run to the smallest one whose first violation is of the same invariant. It repeatedly removes, in
//! this order: time, faults, client requests, nodes and unusual knobs.
//!
//! Removing something shifts all later random choices, so a candidate is run with several seeds ([`Options::tries`])
//! before it is rejected.
//!
//! Invariants:
//! - the result has been seen to fail and will fail again, because the plan and knobs alone determine a run;
//! - the same input and options give the same result, whatever the number of jobs.

mod passes;
mod shrinker;

use matrixkv::planted::Bug;

pub use self::shrinker::Options;
use self::shrinker::{Shrinker, run_once};
pub use crate::minimise::Case;
use crate::{plan::Plan, run::Report};

/// The result of shrinking.
#[derive(Clone, Debug)]
pub struct Shrunk {
    /// The smallest run.
    pub smallest: Report,
    /// Number of runs used.
    pub runs: u64,
    /// Whether shrinking stopped early, because of [`Options::runs_max`] or a signal.
    pub gave_up: bool,
}

/// Shrinks `case`, and calls `show_progress` with the number of runs so far and each smaller plan. Returns an error if
/// the case does not fail, or if its first run is interrupted.
pub fn shrink(
    case: Case,
    bug: Option<Bug>,
    options: Options,
    show_progress: &dyn Fn(u64, &Plan),
) -> Result<Shrunk, String> {
    let best = run_once(case, bug).ok_or("interrupted during the first run, so nothing is shrunk")?;
    if best.violations.is_empty() {
        return Err(format!("nothing to shrink: {}", best.summary()));
    }
    let tries = options.tries.min(options.runs_max.saturating_sub(1)).max(1);
    let mut shrinker = Shrinker { best, runs: 1, options: Options { tries, ..options }, show_progress };
    passes::all(&mut shrinker);
    Ok(Shrunk { gave_up: shrinker.gave_up(), runs: shrinker.runs, smallest: shrinker.best })
}
