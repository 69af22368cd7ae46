//! Looks for failures where no run has looked before, as long as one likes, and saves the plan of each. Such a plan is
//! the raw material of a regression: `cargo test` fails until it names the reversal of its fix, or is deleted.

use std::{
    path::PathBuf,
    sync::{Mutex, MutexGuard},
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use clap::Args;
use matrixkv::planted::Bug;
use matrixkv_sim::{
    explore::{self, Search},
    focus::{Gaps, Situation, Steering},
    interrupt::{is_interrupted, unless_interrupted},
    plan::Profile,
    plan_file::PlanFile,
    record::Counters,
    run::{LENGTH, Options, Report, Verdict, run},
};

use super::plans::{self, REGRESSIONS};

/// By default so many focused runs follow each round of the explorer, with its seeds of the engine and of the etcd layer.
/// A mixed seed comes after so many rounds. The focused runs then get about three quarters of the time.
const FOCUSED_RUNS_PER_ROUND: usize = 5;
const ETCD_SEEDS_PER_ROUND: usize = 10;
const ROUNDS_PER_MIXED_SEED: usize = 5;

#[derive(Args)]
pub struct Hunt {
    /// After how many minutes to stop; Ctrl-C does so at any time, and keeps the failures so far
    #[arg(long, default_value_t = 60)]
    minutes: u64,
    /// After how many seeds of clusters to stop; with --seed and --jobs 1 the hunt is then the same on each machine
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    runs: Option<u64>,
    /// How many runs at a time
    #[arg(long, default_value_t = super::cores())]
    jobs: usize,
    /// Run only seeds of these profiles, in turn: focused, all, calm, storm, disk, membership, limits, or a file like
    /// those in cfg/profiles/ [default: focused seeds, mixed seeds, the explorer, the engine and the etcd layer]
    #[arg(long, value_delimiter = ',')]
    profile: Vec<Profile>,
    /// The first seed, to repeat a hunt [default: a fresh one]
    #[arg(long, value_parser = clap::value_parser!(u64).range(..1 << 62))]
    seed: Option<u64>,
    /// A bug to plant in the seeds of clusters and in the explorer; needs --features planted
    #[arg(long)]
    bug: Option<String>,
    /// Where failures are kept
    #[arg(long, default_value = REGRESSIONS)]
    keep: PathBuf,
}

/// Where a run comes from.
#[derive(Clone, PartialEq)]
enum Source {
    Seeds(Profile),
    Explorer,
    Engine,
    EtcdLayer,
}

/// A hunt under way, which its jobs share.
struct Hunter<'a> {
    arguments: &'a Hunt,
    first_seed: u64,
    bug: Option<Bug>,
    /// The sources take their turns in this order, again and again.
    turns: Vec<Source>,
    explorer: Mutex<Search>,
    /// Locked after `totals`.
    steering: Mutex<Steering>,
    totals: Mutex<Totals>,
}

#[derive(Default)]
struct Totals {
    turns: usize,
    begun_seeds: u64,
    seeds: u64,
    failed_seeds: u64,
    failed_schedules: u64,
    engine_seeds: u64,
    failed_engine_seeds: u64,
    etcd_seeds: u64,
    failed_etcd_seeds: u64,
    counters: Counters,
    /// A failure could not be saved, which ends the hunt.
    error: Option<String>,
}

/// Hunts; whether nothing failed.
pub fn hunt(arguments: &Hunt) -> Result<bool, String> {
    let (minutes, jobs) = (arguments.minutes, arguments.jobs.max(1));
    if minutes == 0 {
        return Err("--minutes 0 would run no seed; give at least 1".into());
    }
    if let Some(file) = arguments.keep.ancestors().find(|path| path.is_file()) {
        return Err(format!("--keep: {} is a file, so no failure could be saved", file.display()));
    }
    let hunter = Hunter::new(arguments, arguments.bug.as_deref().map(super::bug).transpose()?);
    println!("seeds from {} for {minutes} min, {jobs} at a time", hunter.first_seed);
    std::thread::scope(|scope| {
        for _ in 0..jobs {
            scope.spawn(|| hunter.work(Duration::from_secs(minutes.saturating_mul(60))));
        }
    });
    hunter.conclude()
}

/// A seed that no run had before: the clock counts them up, and a millisecond is shorter than a run.
fn fresh_seed() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(1, |since| since.as_millis() as u64)
}

impl<'a> Hunter<'a> {
    fn new(arguments: &'a Hunt, bug: Option<Bug>) -> Self {
        let mut turns: Vec<_> = arguments.profile.iter().cloned().map(Source::Seeds).collect();
        if turns.is_empty() {
            for _ in 0..ROUNDS_PER_MIXED_SEED {
                turns.extend([Source::Explorer, Source::Engine]);
                turns.extend(vec![Source::EtcdLayer; ETCD_SEEDS_PER_ROUND]);
                turns.extend(vec![Source::Seeds(Profile::focused()); FOCUSED_RUNS_PER_ROUND]);
            }
            turns.push(Source::Seeds(Profile::all()));
        }
        let first_seed = arguments.seed.unwrap_or_else(fresh_seed);
        let explorer = Search::new(explore::Options { seed: first_seed, bug, jobs: 1, is_steered: true });
        let steering = Mutex::new(Steering::new(first_seed));
        Hunter { arguments, first_seed, bug, turns, explorer: Mutex::new(explorer), steering, totals: Mutex::default() }
    }

    fn totals(&self) -> MutexGuard<'_, Totals> {
        self.totals.lock().expect("no job panics")
    }

    fn steering(&self) -> MutexGuard<'_, Steering> {
        self.steering.lock().expect("no job panics")
    }

    fn work(&self, time: Duration) {
        let began = Instant::now();
        while began.elapsed() < time && !is_interrupted() {
            let Some(turn) = self.next_turn() else { return };
            let saved = match turn {
                (Source::Seeds(profile), seed) => self.run_seed(profile, seed),
                (Source::Explorer, _) => self.explore(),
                (Source::Engine, seed) => {
                    self.crash_engine(seed);
                    Ok(())
                }
                (Source::EtcdLayer, seed) => {
                    self.search_etcd_layer(seed);
                    Ok(())
                }
            };
            if let Err(why) = saved {
                self.totals().error = Some(why);
            }
        }
    }

    /// Each source but the focused runs gets consecutive seeds. `None` ends the hunt.
    fn next_turn(&self) -> Option<(&Source, u64)> {
        let mut totals = self.totals();
        if totals.error.is_some() || self.arguments.runs == Some(totals.begun_seeds) {
            return None;
        }
        let rounds = totals.turns / self.turns.len();
        let place = totals.turns % self.turns.len();
        totals.turns += 1;
        let source = &self.turns[place];
        totals.begun_seeds += u64::from(matches!(source, Source::Seeds(_)));
        if matches!(source, Source::Seeds(profile) if profile.is_focused()) {
            return Some((source, self.steering().next(&totals.counters)));
        }
        let own = |turns: &[Source]| turns.iter().filter(|other| *other == source).count();
        Some((source, self.first_seed + (rounds * own(&self.turns) + own(&self.turns[..place])) as u64))
    }

    fn run_seed(&self, profile: &Profile, seed: u64) -> Result<(), String> {
        let options = Options { bug: self.bug, ..Options::of_profile(seed, LENGTH, profile) };
        let Some(mut report) = unless_interrupted(|| run(options)) else { return Ok(()) };
        let mut totals = self.totals();
        totals.seeds += 1;
        totals.counters.add_all(&report.counters);
        if profile.is_focused() {
            self.steering().learn(seed, &report.counters);
        }
        if report.verdict() == Verdict::Passed {
            let name = if profile.is_focused() { Situation::of(seed).name } else { profile.name() };
            println!("{} ({name})", report.summary());
            return Ok(());
        }
        totals.failed_seeds += 1;
        let kept = self.keep(&report, profile);
        // Without a file the report prints the plan itself.
        report.plan_file = kept.as_ref().ok().cloned();
        println!("{report}");
        println!("kept as {}", kept?.display());
        Ok(())
    }

    fn keep(&self, report: &Report, profile: &Profile) -> Result<PathBuf, String> {
        let seed = report.knobs.seed;
        // The name of a user's profile is a path, which would lead out of the folder.
        let name = profile.name().rsplit('/').next().unwrap_or_default();
        let why = report.violations.first().map_or("undecided".to_owned(), ToString::to_string);
        let about = Some(format!("seed {seed} under {name}: {why}"));
        let path = self.arguments.keep.join(format!("{name}-{seed}.toml"));
        let file =
            PlanFile { about, bug: self.bug, breaks: None, knobs: report.knobs.clone(), plan: report.plan.clone() };
        plans::write(&path, &file.text()?)?;
        Ok(path)
    }

    /// A round goes on from the rounds before it. With many jobs the last one may still run, and this turn is left out.
    fn explore(&self) -> Result<(), String> {
        let Some(failure) = self.explorer.try_lock().ok().and_then(|mut search| search.round()) else { return Ok(()) };
        self.totals().failed_schedules += 1;
        // The tests take each file of the default folder for a plan.
        let path = self.arguments.keep.join(format!("schedules/{}-{}.txt", self.first_seed, failure.number));
        super::explore::keep(&failure, self.bug, &path)
    }

    /// Its report has the seed, which is all that repeats it.
    fn crash_engine(&self, seed: u64) {
        let Some(is_good) = unless_interrupted(move || super::engine::passes(seed)) else { return };
        let mut totals = self.totals();
        totals.engine_seeds += 1;
        totals.failed_engine_seeds += u64::from(!is_good);
    }

    fn search_etcd_layer(&self, seed: u64) {
        let Some(is_good) = unless_interrupted(move || super::etcd::passes(seed)) else { return };
        let mut totals = self.totals();
        totals.etcd_seeds += 1;
        totals.failed_etcd_seeds += u64::from(!is_good);
    }

    fn conclude(self) -> Result<bool, String> {
        let explorer = self.explorer.into_inner().expect("no job panics");
        let totals = self.totals.into_inner().expect("no job panics");
        let Totals {
            seeds,
            failed_seeds,
            failed_schedules,
            engine_seeds,
            failed_engine_seeds,
            etcd_seeds,
            failed_etcd_seeds,
            counters,
            error,
            ..
        } = totals;
        let mut gaps = Gaps::of(&counters);
        gaps.probes.retain(|probe| !explorer.probes.contains_key(probe));
        print!("{gaps}");
        if explorer.schedules > 0 {
            let Search { schedules, undecided, .. } = explorer;
            println!("the explorer ran {schedules} schedules: {failed_schedules} failed, {undecided} undecided");
        }
        if engine_seeds > 0 {
            println!("the engine ran {engine_seeds} seeds: {failed_engine_seeds} failed");
        }
        if etcd_seeds > 0 {
            println!("the etcd layer ran {etcd_seeds} seeds: {failed_etcd_seeds} failed");
        }
        if failed_seeds + failed_schedules > 0 && error.is_none() {
            println!("the failures are reported above, and kept in {}", self.arguments.keep.display());
        }
        let hollow = counters.never_worked();
        hollow.iter().for_each(|why| println!("{why}"));
        let is_good =
            failed_seeds + failed_schedules + failed_engine_seeds + failed_etcd_seeds == 0 && hollow.is_none();
        let mut counts = format!("{} of {seeds} seeds passed", seeds - failed_seeds);
        if failed_schedules > 0 {
            counts += &format!(", and {failed_schedules} of the explorer's schedules failed");
        }
        if failed_engine_seeds > 0 {
            counts += &format!(", and {failed_engine_seeds} of the engine's seeds failed");
        }
        if failed_etcd_seeds > 0 {
            counts += &format!(", and {failed_etcd_seeds} of the etcd layer's seeds failed");
        }
        if hollow.is_some() {
            counts += ", but they tested too little";
        }
        println!("{}: {counts}", super::verdict(is_good));
        error.map_or(Ok(is_good), Err)
    }
}
