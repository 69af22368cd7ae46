//! Runs the seeds of a test, and shrinks the faults of the first one that fails.

use std::{
    ops::Range,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::Duration,
};

use super::{
    attempt::{Program, attempt},
    failure::TestFailure,
    origin::Origin,
};
use crate::{
    check::{Invariant, Violation},
    fault::Fault,
    knobs::Knobs,
    minimise::{Case, Failing, minimise},
    parallel::{cores, find_first},
    plan::Plan,
    run::Report,
};

/// Number of seeds to try for each smaller plan. Removing a fault shifts all later random choices, which can hide the
/// failure.
const TRIES: u64 = 4;
/// Maximum number of runs spent on shrinking.
const RUNS_MAX: u64 = 200;

pub(super) struct Search<'a> {
    pub program: Program,
    pub time_limit: Duration,
    pub origin: Origin<'a>,
}

impl Search<'_> {
    /// Runs `seeds`, and returns the failure of the lowest one that fails. An error explains why there is no verdict.
    pub fn run(
        &self,
        seeds: &Range<u64>,
        case: &(dyn Fn(u64) -> Result<Case, String> + Sync),
    ) -> Result<Option<TestFailure>, String> {
        let first = case(seeds.start)?;
        let report = self.attempt(&first);
        if !report.violations.is_empty() {
            return self.examine(Failing { case: first, report }).map(Some);
        }
        self.repeat(&first, &report, false)?;
        let (met_a_fault, has_faults) = (AtomicBool::new(has_met_a_fault(&report)), AtomicBool::default());
        let run = |seed| {
            let case = case(seed).expect("another seed has read the same plan");
            let report = self.attempt(&case);
            met_a_fault.fetch_or(has_met_a_fault(&report), Relaxed);
            has_faults.fetch_or(!case.plan.faults.is_empty(), Relaxed);
            Some(Failing { case, report }).filter(|run| !run.report.violations.is_empty())
        };
        if let Some((_, failing)) = find_first(seeds.start + 1..seeds.end, cores(), run) {
            return self.examine(failing).map(Some);
        }
        if self.origin.is_own()
            && !met_a_fault.into_inner()
            && (has_faults.into_inner() || !first.plan.faults.is_empty())
        {
            return Err("the test has ended before its first fault with each seed, so it shows nothing: let it work \
                        until `sim.is_healed()`, or ask for no faults with `faults_for(Duration::ZERO)`"
                .into());
        }
        Ok(None)
    }

    fn attempt(&self, case: &Case) -> Report {
        attempt(&self.program, case, self.time_limit, false)
    }

    /// Runs `case` again to check determinism. Returns an error if the run differs from `before`.
    fn repeat(&self, case: &Case, before: &Report, recording: bool) -> Result<Report, String> {
        let again = attempt(&self.program, case, self.time_limit, recording);
        let first = |report: &Report| report.violations.first().map(Violation::to_string);
        if again.trace_hash == before.trace_hash && again.violations.is_empty() == before.violations.is_empty() {
            return Ok(again);
        }
        let failed = first(before).or(first(&again)).map_or(String::new(), |why| format!("\nOne run failed: {why}"));
        Err(format!(
            "the test is not deterministic: seed {} ran twice, and differently, so no failure could be replayed. Keep \
             all state inside the closure, since statics and captured values are shared by all runs. Use no real \
             files, sockets or threads, and take random numbers from `sim.random`. tokio's `select!` and `watch` \
             follow the seed only with `--cfg tokio_unstable`; without that flag, begin each `select!` with \
             `biased;`.{failed}",
            case.knobs.seed
        ))
    }

    fn examine(&self, found: Failing) -> Result<TestFailure, String> {
        let (seed, faults) = (found.case.knobs.seed, found.case.plan.faults.len());
        // Do not repeat or shrink a stuck run. Its thread cannot be killed, so each rerun would occupy a core forever.
        if found.report.violations[0].invariant == Invariant::Stopped {
            return Ok(TestFailure::save(seed, None, &found.report, &self.origin));
        }
        let recorded = self.repeat(&found.case, &found.report, true)?;
        if self.origin.is_replay() {
            return Ok(TestFailure::save(seed, None, &recorded, &self.origin));
        }
        let smallest = self.shrink(found);
        let recorded = self.repeat(&smallest.case, &smallest.report, true)?;
        Ok(TestFailure::save(seed, Some(faults), &recorded, &self.origin))
    }

    /// Removes faults as long as the test still fails at the same location.
    fn shrink(&self, mut best: Failing) -> Failing {
        let (wanted, mut runs) = (place(&best.report.violations[0]), 0);
        minimise(best.case.plan.faults.clone(), |lists| {
            let run = |number: u64| {
                let plan = Plan { faults: lists[(number / TRIES) as usize].clone(), ..best.case.plan.clone() };
                let knobs =
                    Knobs { seed: best.case.knobs.seed.wrapping_add(number % TRIES), ..best.case.knobs.clone() };
                let case = Case { knobs, plan };
                let report = self.attempt(&case);
                (report.violations.first().map(place)? == wanted).then_some(Failing { case, report })
            };
            let count = (lists.len() as u64 * TRIES).min(RUNS_MAX - runs);
            let found = find_first(0..count, cores(), run);
            runs += found.as_ref().map_or(count, |(number, _)| number + 1);
            let (number, smaller) = found?;
            best = smaller;
            Some((number / TRIES) as usize)
        });
        best
    }
}

fn has_met_a_fault(report: &Report) -> bool {
    Fault::kinds().iter().any(|kind| report.counters.faults(kind.name) > 0)
}

/// Identifies a failure by its invariant and, for a panic, its source location. The message is not compared, because it
/// may contain values that differ between runs.
fn place(violation: &Violation) -> (Invariant, String) {
    let place = violation.message.rsplit_once(" (").filter(|_| violation.invariant == Invariant::Panic);
    (violation.invariant, place.map(|(_, place)| place.to_owned()).unwrap_or_default())
}
