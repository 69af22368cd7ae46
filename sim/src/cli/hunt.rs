//! Runs fresh seeds of every target, and saves each failure. A saved plan is the raw material of a regression test:
//! `cargo test` fails until the plan names the reversal of its fix, or is deleted.

use std::{
    collections::BTreeMap,
    ops::ControlFlow,
    path::PathBuf,
    sync::{Mutex, MutexGuard},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use clap::Args;
use matrixkv::planted::Bug;
use matrixkv_sim::{
    interrupt::unless_interrupted,
    plan::{LENGTH, Profile},
    run::{Options, Report, Until, Verdict},
    search::{
        Target,
        explore::{self, ROUND, Search},
        run,
        scenarios::{Coverage, Scenario},
        search,
    },
};

use super::{
    components::{Component, ENGINE, ETCD_LAYER},
    plans::{self, REGRESSIONS},
    rate::processor_seconds,
};

/// Each target's share of the time in a hunt without `--profile`.
const CROSSED_SHARE: f64 = 0.5;
const DIRECTED_SHARE: f64 = 0.3;
const EXPLORER_SHARE: f64 = 0.1;
const ENGINE_SHARE: f64 = 0.03;
const ETCD_LAYER_SHARE: f64 = 0.07;

/// With `--runs`, the explorer runs one round per this many cluster seeds. Each component runs as many seeds as the
/// clusters do.
const RUNS_PER_ROUND: u64 = 5;

const CLUSTERS: &str = "clusters";
const EXPLORER: &str = "the explorer";

#[derive(Args)]
pub struct Hunt {
    /// After how many minutes to stop; Ctrl-C does so at any time, and keeps the failures so far
    #[arg(long, default_value_t = 60)]
    minutes: u64,
    /// After how many seeds of clusters to stop; with --seed and --jobs 1 the hunt is then the same on each machine
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..1 << 62))]
    runs: Option<u64>,
    /// How many runs at a time
    #[arg(long, default_value_t = super::cores())]
    jobs: usize,
    /// Run only seeds of these profiles: crossed, focused, all, calm, storm, disk, membership, limits, or a file like
    /// those in cfg/profiles/ [default: crossed, focused, the explorer, the engine and the etcd layer]
    #[arg(long, value_delimiter = ',')]
    profile: Vec<Profile>,
    /// The first seed, to repeat a hunt [default: a fresh one]
    #[arg(long, value_parser = clap::value_parser!(u64).range(..1 << 62))]
    seed: Option<u64>,
    /// A bug to plant; needs --features planted
    #[arg(long)]
    bug: Option<String>,
    /// Where failures are kept
    #[arg(long, default_value = REGRESSIONS)]
    keep: PathBuf,
}

/// A hunt in progress, which its threads share.
struct Hunter<'a> {
    arguments: &'a Hunt,
    first_seed: u64,
    bug: Option<Bug>,
    /// The explorers that are between two rounds, with their seeds. Each round builds on the earlier ones.
    idle_explorers: Mutex<Vec<(u64, Search)>>,
    totals: Mutex<Totals>,
}

#[derive(Default)]
struct Totals {
    by_target: BTreeMap<&'static str, Tally>,
    coverage: Coverage,
    /// Set if a failure could not be saved, which ends the hunt.
    error: Option<String>,
}

#[derive(Clone, Copy, Default)]
struct Tally {
    runs: u64,
    failed: u64,
    undecided: u64,
}

/// Runs the `hunt` subcommand. Returns whether everything passed.
pub fn hunt(arguments: &Hunt) -> Result<bool, String> {
    let (minutes, jobs) = (arguments.minutes, arguments.jobs.max(1));
    if minutes == 0 {
        return Err("--minutes 0 would run no seed; give at least 1".into());
    }
    if let Some(file) = arguments.keep.ancestors().find(|path| path.is_file()) {
        return Err(format!("--keep: {} is a file, so no failure could be saved", file.display()));
    }
    let (first_seed, bug) = (arguments.seed.unwrap_or_else(fresh_seed), super::bug(arguments.bug.as_deref())?);
    let hunter = Hunter { arguments, first_seed, bug, idle_explorers: Mutex::default(), totals: Mutex::default() };
    println!("seeds from {first_seed} for {minutes} min, {jobs} at a time");
    search(&hunter.targets(), jobs, Duration::from_secs(minutes.saturating_mul(60)));
    hunter.totals.into_inner().expect("no job panics").conclude(arguments)
}

/// Returns a seed that no earlier run has used: the Unix time in milliseconds. A run takes longer than a millisecond,
/// so the clock advances faster than seeds are consumed.
pub(super) fn fresh_seed() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(1, |since| since.as_millis() as u64)
}

impl Hunter<'_> {
    fn targets(&self) -> Vec<Target<'_>> {
        let runs = self.arguments.runs.unwrap_or(1 << 62);
        let mut profiles = Vec::from_iter(self.arguments.profile.iter().map(|profile| (1.0, profile.clone())));
        let mut others = Vec::new();
        if profiles.is_empty() {
            profiles = vec![(CROSSED_SHARE, Profile::crossed()), (DIRECTED_SHARE, Profile::focused())];
            others = vec![
                self.target(EXPLORER_SHARE, runs / RUNS_PER_ROUND, |seed| self.explore(seed)),
                self.target(ENGINE_SHARE, runs, |seed| self.run_component(&ENGINE, seed)),
                self.target(ETCD_LAYER_SHARE, runs, |seed| self.run_component(&ETCD_LAYER, seed)),
            ];
        }
        let count = profiles.len() as u64;
        let clusters = (0..count).zip(profiles).map(|(index, (share, profile))| {
            self.target(share, (runs + count - 1 - index) / count, move |seed| self.run_cluster(&profile, seed))
        });
        clusters.chain(others).collect()
    }

    /// Creates a target with `count` seeds. An error from `run` ends the hunt.
    fn target<'a>(&'a self, share: f64, count: u64, run: impl Fn(u64) -> Result<(), String> + Sync + 'a) -> Target<'a> {
        let run = Box::new(move |seed| match run(seed) {
            Ok(()) => ControlFlow::Continue(()),
            Err(why) => {
                self.totals().error = Some(why);
                ControlFlow::Break(())
            }
        });
        Target { share, seeds: self.first_seed..self.first_seed + count, run }
    }

    fn totals(&self) -> MutexGuard<'_, Totals> {
        self.totals.lock().expect("no job panics")
    }

    fn run_cluster(&self, profile: &Profile, seed: u64) -> Result<(), String> {
        let options =
            Options { bug: self.bug, until: Until::FirstViolation, ..Options::of_profile(seed, LENGTH, profile) };
        let Some(mut report) = unless_interrupted(|| run(options)) else { return Ok(()) };
        let (scenario, has_passed) = (Scenario::of(seed, profile), report.verdict() == Verdict::Passed);
        // Holding the lock also keeps the reports of different threads from interleaving.
        let mut totals = self.totals();
        totals.add(CLUSTERS, Tally { runs: 1, failed: u64::from(!has_passed), undecided: 0 });
        totals.coverage.add(scenario, &report.counters);
        if has_passed {
            println!("{} ({})", report.summary(), scenario.name);
            return Ok(());
        }
        let kept = self.keep(&report, profile);
        // Without a file the report prints the plan itself.
        report.plan_file = kept.as_ref().ok().cloned();
        println!("{report}");
        println!("kept as {}", kept?.display());
        Ok(())
    }

    fn keep(&self, report: &Report, profile: &Profile) -> Result<PathBuf, String> {
        let seed = report.knobs.seed;
        // A custom profile is named by its path. Use only the file name, so that the plan stays inside the directory.
        let name = profile.name().rsplit('/').next().unwrap_or_default();
        let path = self.arguments.keep.join(format!("{name}-{seed}.toml"));
        plans::write(&path, &report.plan_text(&format!("seed {seed} under {name}"))?)?;
        Ok(path)
    }

    /// Runs one round of an idle explorer. If all of them are busy, `seed` starts another one.
    fn explore(&self, seed: u64) -> Result<(), String> {
        let idle = || self.idle_explorers.lock().expect("no job panics");
        let start = || (seed, Search::new(explore::Options { seed, bug: self.bug, jobs: 1, is_steered: true }));
        let (seed, mut explorer) = idle().pop().unwrap_or_else(start);
        let (failure, undecided) = (explorer.round(), std::mem::take(&mut explorer.undecided));
        self.totals().add(EXPLORER, Tally { runs: ROUND, failed: failure.is_some().into(), undecided });
        self.totals().coverage.add_probes(explorer.probes.keys().copied());
        idle().push((seed, explorer));
        let Some(failure) = failure else { return Ok(()) };
        // The tests treat every file in the default directory as a plan, so stories go into a subdirectory.
        let path = self.arguments.keep.join(format!("schedules/{seed}-{}.txt", failure.number));
        super::explore::keep(&failure, self.bug, &path)
    }

    /// Runs one seed of `component`. A failure is not saved to a file, since the seed reproduces it.
    fn run_component(&self, component: &'static Component, seed: u64) -> Result<(), String> {
        let bug = self.bug;
        if let Some(has_passed) = unless_interrupted(move || component.passes(seed, bug)) {
            self.totals().add(component.name, Tally { runs: 1, failed: u64::from(!has_passed), undecided: 0 });
        }
        Ok(())
    }
}

impl Totals {
    fn add(&mut self, target: &'static str, more: Tally) {
        let tally = self.by_target.entry(target).or_default();
        tally.runs += more.runs;
        tally.failed += more.failed;
        tally.undecided += more.undecided;
    }

    fn conclude(mut self, arguments: &Hunt) -> Result<bool, String> {
        print!("{}", self.coverage);
        let (done, _) = self.coverage.counters.operations();
        println!("{:.0} client operations were done in each CPU second", done as f64 / processor_seconds());
        let clusters = self.by_target.remove(CLUSTERS).unwrap_or_default();
        let mut summary = format!("{} of {} seeds passed", clusters.runs - clusters.failed, clusters.runs);
        let mut has_failures = clusters.failed > 0;
        for (name, Tally { runs, failed, undecided }) in self.by_target {
            println!("{name} had {runs} runs: {failed} failed, {undecided} undecided");
            if failed > 0 {
                has_failures = true;
                summary += &format!(", and {failed} runs of {name} failed");
            }
        }
        if has_failures && self.error.is_none() {
            println!("the failures are reported above, and kept in {}", arguments.keep.display());
        }
        // A short run may have no success of some call, so this is checked over the whole hunt.
        let never_worked = self.coverage.counters.never_worked();
        if let Some(why) = &never_worked {
            println!("{why}");
            summary += ", but they tested too little";
        }
        let is_good = !has_failures && never_worked.is_none();
        println!("{}: {summary}", super::verdict(is_good));
        self.error.map_or(Ok(is_good), Err)
    }
}
