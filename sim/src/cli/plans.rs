//! Plans as files: print one, run one, shrink a failing one.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};
use matrixkv::planted::Bug;
use matrixkv_sim::{
    interrupt,
    plan::{Plan, Profile},
    plan_file::PlanFile,
    replay,
    run::{Options, Report, Verdict, command_line},
    script::Script,
    search::{
        run,
        scenarios::Length,
        shrink::{self, Case, Shrunk, shrink},
    },
    show::{self, shell_word},
};

/// The directory of regression plans, relative to the repository root.
pub const REGRESSIONS: &str = "sim/tests/regressions";

/// How many random seeds are tried on each smaller plan, by default.
pub const TRIES: u64 = 3;

/// The maximum number of runs, by default.
pub const RUNS_MAX: u64 = 1500;

/// Which run is meant.
#[derive(Args)]
#[group(required = true, multiple = false)]
struct Which {
    /// The seed
    #[arg(long)]
    seed: Option<u64>,
    /// A plan as a file, instead of a seed
    #[arg(long)]
    plan: Option<PathBuf>,
}

/// The options with which a seed is expanded to a plan.
#[derive(Args)]
struct Expand {
    /// Simulated seconds of the seed. Without it a seed takes up to 60
    #[arg(long)]
    seconds: Option<u64>,
    /// The seed's faults: all, crossed, focused, calm, storm, disk, membership, limits, or a file like those in cfg/profiles/
    #[arg(long, default_value = "all")]
    profile: Profile,
}

/// A run as the command line names it.
#[derive(Args)]
pub struct Chosen {
    #[command(flatten)]
    which: Which,
    #[command(flatten)]
    expand: Expand,
    /// Plant this bug (needs --features planted)
    #[arg(long)]
    bug: Option<String>,
}

#[derive(Args)]
pub struct Print {
    /// The seed
    #[arg(long)]
    seed: u64,
    #[command(flatten)]
    expand: Expand,
    /// Run it, and list each request of the clients too
    #[arg(long)]
    requests: bool,
}

#[derive(Args)]
pub struct Replay {
    #[command(flatten)]
    chosen: Chosen,
    /// Where to write the page
    #[arg(long, required_unless_present = "svg")]
    html: Option<PathBuf>,
    /// Where to write a picture of one stretch of the run
    #[arg(long, requires_all = ["from", "until"])]
    svg: Option<PathBuf>,
    /// Second at which the picture begins
    #[arg(long)]
    from: Option<f64>,
    /// Second at which the picture ends
    #[arg(long)]
    until: Option<f64>,
}

#[derive(Args)]
pub struct Shrink {
    #[command(flatten)]
    chosen: Chosen,
    /// Runs at a time
    #[arg(long, default_value_t = super::cores())]
    jobs: usize,
    /// How many random seeds to try on each smaller plan before discarding it
    #[arg(long, default_value_t = TRIES, value_parser = clap::value_parser!(u64).range(1..=100))]
    tries: u64,
    /// The maximum number of runs
    #[arg(long, default_value_t = RUNS_MAX)]
    runs: u64,
    /// Where to write the shrunk plan; by default under sim/tests/regressions/ in a checkout, and here elsewhere
    #[arg(long)]
    out: Option<PathBuf>,
}

impl Expand {
    fn of_seed(&self, seed: u64) -> PlanFile {
        let (knobs, plan) = matrixkv_sim::search::scenarios::draw(seed, Length::of_flag(self.seconds), &self.profile);
        PlanFile { about: None, bug: None, breaks: None, knobs, plan }
    }
}

impl Chosen {
    /// Loads the plan. Its bug is the one from `--bug`, or else from the plan file, or none if `without_bug` is set.
    pub fn load(&self, without_bug: bool) -> Result<PlanFile, String> {
        // Only warn, because released versions accept both flags together.
        if self.which.plan.is_some() && self.expand.seconds.is_some() {
            eprintln!("warning: --seconds has no effect on a plan, which ends at its own `end-at`");
        }
        let mut file = match (&self.which.plan, self.which.seed) {
            (Some(path), _) => PlanFile::read(path)?,
            (None, Some(seed)) => self.expand.of_seed(seed),
            (None, None) => return Err("--seed or --plan is needed".into()),
        };
        let name = self.bug.as_deref().or(file.bug.map(Bug::name)).filter(|_| !without_bug);
        file.bug = super::bug(name)?;
        Ok(file)
    }

    /// Returns the path of the plan file, if one was given.
    pub fn plan_file(&self) -> Option<PathBuf> {
        self.which.plan.clone()
    }

    /// Describes where the plan came from, for the description in a shrunk plan.
    fn origin(&self, seed: u64) -> String {
        match &self.which.plan {
            Some(_) => format!("a plan of seed {seed}"),
            None => origin(seed, &self.expand.profile),
        }
    }

    /// Returns the command that repeats the run.
    fn command(&self, bug: Option<Bug>) -> String {
        let Expand { seconds, profile } = &self.expand;
        let seconds = seconds.map_or(String::new(), |seconds| format!(" --seconds {seconds}"));
        let faults =
            if profile.is_usual() { String::new() } else { format!(" --profile {}", shell_word(profile.name())) };
        let which = match (&self.which.plan, self.which.seed) {
            (Some(path), _) => format!("--plan {}", shell_word(&path.to_string_lossy())),
            (None, seed) => format!("--seed {}{seconds}{faults}", seed.unwrap_or_default()),
        };
        command_line(&format!("run {which}"), bug)
    }
}

/// Prints the plan of a seed.
pub fn print(arguments: &Print) -> Result<bool, String> {
    let mut file = arguments.expand.of_seed(arguments.seed);
    if arguments.requests {
        let report = run(Options::of_plan(file.knobs.clone(), file.plan.clone()));
        file.plan.scripts = Some(Script::of(&report.asked));
    }
    print!("{}", file.text()?);
    Ok(true)
}

/// Runs a seed or plan, and draws it as an HTML page or an SVG picture.
pub fn replay(arguments: &Replay) -> Result<bool, String> {
    let PlanFile { bug, knobs, plan, .. } = arguments.chosen.load(false)?;
    let report = run(Options { bug, recording: true, ..Options::of_plan(knobs, plan) });
    println!("{}", report.summary());
    report.violations.iter().for_each(|violation| println!("{violation}"));
    let page = |path| (path, replay::page(&report, arguments.chosen.command(bug)));
    let mut files: Vec<_> = arguments.html.as_ref().map(page).into_iter().collect();
    if let (Some(path), Some(from), Some(until)) = (&arguments.svg, arguments.from, arguments.until) {
        let second = |at| Duration::try_from_secs_f64(at).map_err(|error| format!("{at}: {error}"));
        let (from, until) = (second(from)?, second(until)?);
        if from >= until {
            return Err(format!("the picture would end at {until:?} and begin at {from:?}"));
        }
        files.push((path, replay::picture(&report, from, until)));
    }
    for (path, text) in files {
        write(path, &text)?;
        println!("drawn in {} ({} bytes)", path.display(), text.len());
    }
    Ok(report.verdict() == Verdict::Passed)
}

/// Shrinks a failing run, and writes the resulting plan.
pub fn shrink_one(arguments: &Shrink) -> Result<bool, String> {
    let PlanFile { bug, knobs, plan, .. } = arguments.chosen.load(false)?;
    let seed = knobs.seed;
    let (usual, given) = (default_out(seed, bug), arguments.chosen.plan_file());
    let is_input = given.is_some_and(|given| given.canonicalize().ok() == usual.canonicalize().ok() && usual.exists());
    let out = arguments.out.clone().unwrap_or(if is_input { usual.with_extension("shrunk.toml") } else { usual });
    let options = shrink::Options { jobs: arguments.jobs, tries: arguments.tries, runs_max: arguments.runs };
    let shrunk = shrink_to(&out, Case { knobs, plan }, bug, options, &arguments.chosen.origin(seed))?;
    let Report { knobs, plan, violations, .. } = &shrunk.smallest;
    let early = if interrupt::is_interrupted() {
        " (interrupted)"
    } else if shrunk.gave_up {
        " (the limit)"
    } else {
        ""
    };
    let (runs, size, end, breaks) = (shrunk.runs, size(plan), show::time(plan.end_at), violations[0].invariant);
    println!("{}", shrunk.smallest);
    println!("after {runs} runs{early}: {size}, {} nodes, {end}; still {breaks}", knobs.nodes);
    println!("written to {}", out.display());
    Ok(true)
}

/// Shrinks `case`, and writes the resulting plan to `out`. Shows a progress bar, or without a terminal a line per step.
pub fn shrink_to(
    out: &Path,
    case: Case,
    bug: Option<Bug>,
    options: shrink::Options,
    origin: &str,
) -> Result<Shrunk, String> {
    let style = ProgressStyle::with_template("{bar:32} {pos}/{len} runs, {elapsed}  {msg}");
    let bar = ProgressBar::new(options.runs_max).with_style(style.expect("the template is fine"));
    let shrunk = shrink(case, bug, options, &|runs, plan| {
        bar.set_position(runs);
        bar.set_message(size(plan));
        if bar.is_hidden() {
            eprintln!("{runs} runs: {}", size(plan));
        }
    });
    bar.finish_and_clear();
    let mut shrunk = shrunk?;
    let with = bug.map_or(String::new(), |bug| format!(" with the bug {}", bug.name()));
    write(out, &shrunk.smallest.plan_text(&format!("left of {origin}{with}"))?)?;
    shrunk.smallest.plan_file = Some(out.into());
    Ok(shrunk)
}

/// Describes the size of a plan: `2 faults, 5 requests`.
pub fn size(plan: &Plan) -> String {
    let requests = plan.requests().map_or("random".to_owned(), |requests| requests.to_string());
    format!("{} faults, {requests} requests", plan.faults.len())
}

/// Returns the path for a shrunk plan: in the regressions directory of a checkout, or else in the current directory.
fn default_out(seed: u64, bug: Option<Bug>) -> PathBuf {
    let folder = if Path::new(REGRESSIONS).is_dir() { REGRESSIONS } else { "" };
    Path::new(folder).join(format!("{}-{seed}.toml", bug.map_or("seed", Bug::name)))
}

/// Describes where the plan of `seed` came from.
pub fn origin(seed: u64, profile: &Profile) -> String {
    if profile.is_usual() { format!("seed {seed}") } else { format!("seed {seed} under {}", profile.name()) }
}

pub fn write(path: &Path, text: &str) -> Result<(), String> {
    let folder = path.parent().map_or(Ok(()), std::fs::create_dir_all);
    folder.and_then(|()| std::fs::write(path, text)).map_err(|error| format!("{}: {error}", path.display()))
}
