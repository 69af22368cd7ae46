//! Sweeps: run many seeds in parallel. A sweep fails if any seed fails or is undecided. It also fails if it has tested
//! too little: fewer than half of the operations succeeded or, given enough seeds to tell, a kind of fault never
//! happened or a probe was never reached.

use std::{
    ops::Range,
    path::Path,
    sync::Mutex,
    time::{Duration, Instant},
};

use indicatif::{ProgressBar, ProgressStyle};
use matrixkv::probe::{self, Probe};

use crate::{
    course::FAULTY_MINORITIES,
    interrupt::unless_interrupted,
    plan::{LENGTH, Profile},
    record::{Counters, Reaches},
    run::{Options, Report, RunResult, Verdict},
    search::{for_each, run},
};

/// Number of seeds from which every kind of fault must have happened. If a profile has directed scenarios, only their
/// seeds count, because no other run has the long faults.
const SEEDS_FOR_ALL_FAULTS: u64 = 100;

/// Number of ordinary seeds from which every probe must have been reached. The rarest probes occur in one seed in a
/// hundred.
const SEEDS_FOR_ALL_PROBES: u64 = 500;

/// The probes that need two messages in one turn. The explorer reaches them, and seeds need not.
const LEFT_TO_THE_EXPLORER: [&str; 1] = ["a confirmed read waits while a snapshot is installed"];

/// The result of a sweep.
#[derive(Clone, Debug, Default)]
pub struct Totals {
    /// Number of seeds run.
    pub seeds: u64,
    /// Machine-readable results, ascending by seed.
    pub results: Vec<RunResult>,
    /// The counters, summed over all runs.
    pub counters: Counters,
    /// Total simulated time.
    pub simulated: Duration,
    /// Real time, summed over all threads.
    pub busy: Duration,
    /// Elapsed real time.
    pub wall: Duration,
}

/// Runs the `options` of each seed on `jobs` threads, and prints each result as its run ends. A plan that no built-in
/// profile can reproduce is saved as a file in the current directory.
pub fn run_seeds(seeds: &Range<u64>, jobs: usize, options: impl Fn(u64) -> Options + Sync) -> Totals {
    let began = Instant::now();
    // The bar shows only on a terminal.
    let style = ProgressStyle::with_template("{bar:32} {pos}/{len} seeds, {per_sec}, {eta} to go  {msg}");
    let bar = ProgressBar::new(seeds.end - seeds.start).with_style(style.expect("the template is fine"));
    let totals = Mutex::new(Totals::default());
    for_each(seeds, jobs, |seed| {
        let options = options(seed);
        let Some(mut report) = unless_interrupted(|| run(options)) else { return };
        report.keep_plan(Path::new(""));
        let mut totals = totals.lock().expect("no worker panics");
        totals.add(&report);
        let text = if report.verdict() == Verdict::Passed { report.summary() } else { format!("{report}\n") };
        bar.suspend(|| println!("{text}"));
        bar.set_message(totals.so_far(report.knobs.seed));
        bar.inc(1);
    });
    bar.finish_and_clear();
    let mut totals = totals.into_inner().expect("no worker panics");
    totals.results.sort_by_key(|result| result.seed);
    totals.wall = began.elapsed();
    totals
}

impl Totals {
    fn add(&mut self, report: &Report) {
        self.seeds += 1;
        self.results.push(report.into());
        self.counters.add_all(&report.counters);
        self.simulated += report.simulated;
        self.busy += report.wall;
    }

    fn so_far(&self, last: u64) -> String {
        let hours = self.simulated.as_secs_f64() / 3600.0;
        format!("last {last}, {hours:.1} simulated hours, {} failed", self.seeds_with(Verdict::Failed).len())
    }

    /// Returns the seeds whose runs got `verdict`.
    pub fn seeds_with(&self, verdict: Verdict) -> Vec<u64> {
        self.results.iter().filter(|result| result.verdict == verdict).map(|result| result.seed).collect()
    }

    /// Returns messages about failed and undecided seeds, and about a function that succeeded in no seed.
    pub fn failures(&self) -> Vec<String> {
        let mut complaints = Vec::from_iter(self.counters.never_worked());
        for (verdict, words) in [(Verdict::Failed, "failed"), (Verdict::Undecided, "are undecided")] {
            let seeds = self.seeds_with(verdict);
            if !seeds.is_empty() {
                complaints.push(format!("{} seeds {words}: {seeds:?}", seeds.len()));
            }
        }
        complaints
    }

    /// Returns all reasons why the sweep fails, including gaps in its coverage.
    pub fn complaints(&self, profile: &Profile, length: Duration) -> Vec<String> {
        let mut complaints = self.failures();
        if self.seeds / profile.directed_every.max(1) >= SEEDS_FOR_ALL_FAULTS && *profile != Profile::crossed() {
            let never = profile.kinds().filter(|kind| self.counters.faults(kind) == 0);
            complaints.extend(never.map(|kind| format!("the fault {kind} never happened")));
            if profile.liveness > 0.0 && self.counters.get(FAULTY_MINORITIES) == 0 {
                complaints.push("no minority ever failed for good".into());
            }
        }
        if self.requires_all_probes(profile, length) {
            for Probe { description, file, line, .. } in probe::all_probes() {
                if self.counters.reaches(description).runs == 0 && !LEFT_TO_THE_EXPLORER.contains(&description) {
                    complaints.push(format!("no seed reached this probe: {description} ({file}:{line})"));
                }
            }
        }
        let (done, all) = self.counters.operations();
        if done * 2 < all {
            complaints.push(format!("only {done} of {all} operations were done"));
        }
        complaints
    }

    /// Returns whether enough ordinary seeds ran to require that every probe was reached.
    pub fn requires_all_probes(&self, profile: &Profile, length: Duration) -> bool {
        *profile == Profile::all() && length >= LENGTH && self.seeds >= SEEDS_FOR_ALL_PROBES
    }

    /// Formats a table with one line per probe, the rarest last.
    pub fn describe_probes(&self) -> String {
        let mut probes: Vec<_> =
            probe::all_probes().into_iter().map(|probe| (self.counters.reaches(probe.description), probe)).collect();
        probes.sort_by_key(|(reaches, _)| std::cmp::Reverse(reaches.runs));
        let mut text = format!("  {:>6} {:>10}  probe\n", "seeds", "times");
        for (Reaches { runs, times }, Probe { description: situation, file, line, .. }) in &probes {
            text += &format!("  {runs:>6} {times:>10}  {situation} ({file}:{line})\n");
        }
        let rare = probes.iter().filter(|(reaches, _)| reaches.runs * 100 < self.seeds).count();
        let (all, reached) = (probes.len(), probes.iter().filter(|(reaches, _)| reaches.runs > 0).count());
        text + &format!("{reached} of {all} probes reached, {rare} of all in fewer than 1 seed in 100")
    }

    /// Formats a summary of the sweep's speed.
    pub fn describe_speed(&self) -> String {
        let per_minute = self.seeds as f64 * 60.0 / self.wall.as_secs_f64().max(1e-9);
        let per_core = self.simulated.as_secs_f64() / self.busy.as_secs_f64().max(1e-9);
        format!(
            "{} seeds in {:.1} s: {per_minute:.0} seeds a minute, {per_core:.0} simulated seconds a second and core",
            self.seeds,
            self.wall.as_secs_f64()
        )
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::fault::Fault;
    use crate::record::{DONE, REFUSED};

    #[test]
    fn a_long_sweep_without_a_fault_or_with_few_operations_is_not_good() {
        let mut totals = Totals { seeds: 300, ..Totals::default() };
        for kind in Fault::kinds() {
            totals.counters.fault(kind.name);
        }
        totals.counters.add(FAULTY_MINORITIES, 1);
        totals.counters.add(DONE, 10);
        totals.counters.add(REFUSED, 10);
        assert!(totals.complaints(&Profile::all(), LENGTH).is_empty());
        totals.counters.add(REFUSED, 1);
        assert_eq!(totals.complaints(&Profile::all(), LENGTH), ["only 10 of 21 operations were done"]);
        assert_eq!(
            Totals { seeds: 300, ..Totals::default() }.complaints(&Profile::all(), LENGTH).len(),
            Profile::all().kinds().count() + 1
        );
    }

    #[test]
    fn a_long_sweep_of_ordinary_seeds_must_reach_every_probe() {
        let mut totals = Totals { seeds: SEEDS_FOR_ALL_PROBES, ..Totals::default() };
        Fault::kinds().iter().for_each(|kind| totals.counters.fault(kind.name));
        totals.counters.add(FAULTY_MINORITIES, 1);
        let probes = probe::all_probes();
        let (last, others) = probes.split_last().expect("the server has probes");
        others.iter().for_each(|probe| totals.counters.probe(probe.description, 1));
        let complaints = totals.complaints(&Profile::all(), LENGTH);
        assert_matches!(&complaints[..], [only] if only.contains(last.description), "{complaints:?}");
        totals.counters.probe(last.description, 1);
        assert_eq!(totals.complaints(&Profile::all(), LENGTH), [""; 0]);
    }
}
