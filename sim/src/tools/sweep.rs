//! Many seeds, some at a time. It fails if a seed fails or cannot be decided; and, when it is long enough to tell, if a
//! kind of fault never happened, a probe was never reached, or fewer than half of the
//! operations were done: such a sweep has tested little.

use std::{
    ops::Range,
    path::Path,
    sync::Mutex,
    time::{Duration, Instant},
};

use indicatif::{ProgressBar, ProgressStyle};
use matrixkv::probe::{self, Probe};

use crate::{
    interrupt::unless_interrupted,
    plan::Profile,
    record::{Counters, Reaches},
    run::{FAULTY_MINORITIES, LENGTH, Options, Report, RunResult, Verdict, run},
    scenarios::Length,
    search::for_each,
};

/// From how many seeds on every kind of fault must have happened. Where a profile has directed scenarios only those
/// count, since no other run has the long faults.
const SEEDS_TO_JUDGE: u64 = 100;

/// From how many ordinary seeds on every probe must have been reached. The rarest come in one seed of a hundred.
const SEEDS_TO_REACH_ALL: u64 = 500;

/// The probes that need two messages in one turn. The explorer reaches them, and seeds need not.
const LEFT_TO_THE_EXPLORER: [&str; 1] = ["a confirmed read waits while a snapshot is installed"];

/// The options of a sweep.
#[derive(Clone, Debug)]
pub struct Sweep {
    /// Which seeds.
    pub seeds: Range<u64>,
    /// How many at a time.
    pub jobs: usize,
    /// How long each.
    pub length: Length,
    /// With which faults.
    pub profile: Profile,
}

/// The result of a sweep.
#[derive(Clone, Debug, Default)]
pub struct Sums {
    /// Seeds that were run.
    pub seeds: u64,
    /// Failed seeds, ascending.
    pub failed: Vec<u64>,
    /// Seeds that the checker could not decide, ascending.
    pub undecided: Vec<u64>,
    /// The results for other programs, ascending by seed.
    pub results: Vec<RunResult>,
    /// All counters together.
    pub counters: Counters,
    /// All simulated time.
    pub simulated: Duration,
    /// All time of all threads.
    pub busy: Duration,
    /// Real time.
    pub wall: Duration,
}

impl Sweep {
    /// Runs it, and reports each seed as it ends; a plan that only the sweep's own profile draws is kept as a
    /// file here.
    pub fn run(&self) -> Sums {
        self.run_each(|seed| Options::of_profile(seed, self.length, &self.profile))
    }

    /// As [`Self::run`], with the runs that `options` makes of the seeds.
    pub fn run_each(&self, options: impl Fn(u64) -> Options + Sync) -> Sums {
        let began = Instant::now();
        // The bar shows only on a terminal.
        let style = ProgressStyle::with_template("{bar:32} {pos}/{len} seeds, {per_sec}, {eta} to go  {msg}");
        let bar = ProgressBar::new(self.seeds.end.saturating_sub(self.seeds.start))
            .with_style(style.expect("the template is fine"));
        let sums = Mutex::new(Sums::default());
        for_each(&self.seeds, self.jobs, |seed| {
            let options = options(seed);
            let Some(mut report) = unless_interrupted(|| run(options)) else { return };
            report.keep_plan(Path::new(""));
            let mut sums = sums.lock().expect("no worker panics");
            sums.add(&report);
            let text = if report.verdict() == Verdict::Passed { report.summary() } else { format!("{report}\n") };
            bar.suspend(|| println!("{text}"));
            bar.set_message(sums.so_far(report.knobs.seed));
            bar.inc(1);
        });
        bar.finish_and_clear();
        let mut sums = sums.into_inner().expect("no worker panics");
        sums.failed.sort_unstable();
        sums.undecided.sort_unstable();
        sums.results.sort_by_key(|result| result.seed);
        sums.wall = began.elapsed();
        sums
    }
}

impl Sums {
    fn add(&mut self, report: &Report) {
        self.seeds += 1;
        self.results.push(report.into());
        match report.verdict() {
            Verdict::Passed => {}
            Verdict::Undecided => self.undecided.push(report.knobs.seed),
            Verdict::Failed => self.failed.push(report.knobs.seed),
        }
        self.counters.add_all(&report.counters);
        self.simulated += report.simulated;
        self.busy += report.wall;
    }

    fn so_far(&self, last: u64) -> String {
        let hours = self.simulated.as_secs_f64() / 3600.0;
        format!("last {last}, {hours:.1} simulated hours, {} failed", self.failed.len())
    }

    /// The complaints about single seeds, and about a function that worked in none.
    pub fn failures(&self) -> Vec<String> {
        let mut complaints = Vec::from_iter(self.counters.never_worked());
        if !self.failed.is_empty() {
            complaints.push(format!("{} seeds failed: {:?}", self.failed.len(), self.failed));
        }
        if !self.undecided.is_empty() {
            complaints.push(format!("{} seeds are undecided: {:?}", self.undecided.len(), self.undecided));
        }
        complaints
    }

    /// The reasons why the sweep as a whole is not good.
    pub fn complaints(&self, profile: &Profile, length: Duration) -> Vec<String> {
        let mut complaints = self.failures();
        if self.seeds / profile.directed_every.max(1) >= SEEDS_TO_JUDGE && *profile != Profile::crossed() {
            let never = profile.kinds().filter(|kind| self.counters.faults(kind) == 0);
            complaints.extend(never.map(|kind| format!("the fault {kind} never happened")));
            if profile.liveness() > 0.0 && self.counters.get(FAULTY_MINORITIES) == 0 {
                complaints.push("no minority ever failed for good".into());
            }
        }
        if self.judges_probes(profile, length) {
            let never = |Probe { description: situation, file, line, .. }| {
                format!("no seed reached this probe: {situation} ({file}:{line})")
            };
            complaints.extend(
                self.unreached()
                    .into_iter()
                    .filter(|probe| !LEFT_TO_THE_EXPLORER.contains(&probe.description))
                    .map(never),
            );
        }
        let (done, all) = self.counters.operations();
        if done * 2 < all {
            complaints.push(format!("only {done} of {all} operations were done"));
        }
        complaints
    }

    /// Whether there were enough ordinary seeds to demand every probe.
    pub fn judges_probes(&self, profile: &Profile, length: Duration) -> bool {
        *profile == Profile::all() && length >= LENGTH && self.seeds >= SEEDS_TO_REACH_ALL
    }

    /// The probes that no seed reached.
    pub fn unreached(&self) -> Vec<Probe> {
        probe::all_probes().into_iter().filter(|probe| self.counters.reaches(probe.description).runs == 0).collect()
    }

    /// A line for each probe, the rarest last.
    pub fn describe_probes(&self) -> String {
        let mut probes: Vec<_> =
            probe::all_probes().into_iter().map(|probe| (self.counters.reaches(probe.description), probe)).collect();
        probes.sort_by_key(|(reaches, _)| std::cmp::Reverse(reaches.runs));
        let mut text = format!("  {:>6} {:>10}  probe\n", "seeds", "times");
        for (Reaches { runs, times }, Probe { description: situation, file, line, .. }) in &probes {
            text += &format!("  {runs:>6} {times:>10}  {situation} ({file}:{line})\n");
        }
        let rare = probes.iter().filter(|(reaches, _)| reaches.runs * 100 < self.seeds).count();
        let (all, reached) = (probes.len(), probes.len() - self.unreached().len());
        text + &format!("{reached} of {all} probes reached, {rare} of all in fewer than 1 seed in 100")
    }

    /// How fast it was.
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
        let mut sums = Sums { seeds: 300, ..Sums::default() };
        for kind in Fault::kinds() {
            sums.counters.fault(kind.name);
        }
        sums.counters.add(FAULTY_MINORITIES, 1);
        sums.counters.add(DONE, 10);
        sums.counters.add(REFUSED, 10);
        assert!(sums.complaints(&Profile::all(), LENGTH).is_empty());
        sums.counters.add(REFUSED, 1);
        assert_eq!(sums.complaints(&Profile::all(), LENGTH), ["only 10 of 21 operations were done"]);
        assert_eq!(
            Sums { seeds: 300, ..Sums::default() }.complaints(&Profile::all(), LENGTH).len(),
            Profile::all().kinds().count() + 1
        );
    }

    #[test]
    fn a_long_sweep_of_ordinary_seeds_must_reach_every_probe() {
        let mut sums = Sums { seeds: SEEDS_TO_REACH_ALL, ..Sums::default() };
        Fault::kinds().iter().for_each(|kind| sums.counters.fault(kind.name));
        sums.counters.add(FAULTY_MINORITIES, 1);
        let probes = probe::all_probes();
        let (last, others) = probes.split_last().expect("the server has probes");
        others.iter().for_each(|probe| sums.counters.probe(probe.description, 1));
        let complaints = sums.complaints(&Profile::all(), LENGTH);
        assert_matches!(&complaints[..], [only] if only.contains(last.description), "{complaints:?}");
        sums.counters.probe(last.description, 1);
        assert_eq!(sums.complaints(&Profile::all(), LENGTH), [""; 0]);
    }
}
