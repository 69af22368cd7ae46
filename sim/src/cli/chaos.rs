//! The `chaos` subcommand, which runs a plan against real processes.

use std::{
    ffi::OsString,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use clap::Args;
use matrixkv::planted::Bug;
use matrixkv_sim::{
    chaos::{self, Finished, Options, Server, Software, say, warn},
    foreign::{ForeignStore, TargetFile},
    knobs::Knobs,
    linear::write_events,
    plan::{Plan, Profile},
    plan_file::PlanFile,
    replay,
    run::{Report, Verdict, is_quick_build},
    show::shell_word,
};

use super::{hunt::fresh_seed, output::Output};

/// The minimum length of a run. Nodes need time to start before faults can be injected.
const SECONDS_MIN: u64 = 10;

/// The maximum length of a run.
const SECONDS_MAX: u64 = 24 * 60 * 60;

/// A command that exits after fewer faults of the default plan gets a warning. It has seen only lost responses and an
/// outage, and no node failure.
const FAULTS_ENOUGH: usize = 4;

/// The name of the history file in a run's directory, written if that directory is kept.
const HISTORY: &str = "history.jsonl";

const NO_LASTING_FAULT: &str = "real processes cannot have a lasting fault: use `run` or `sweep`";

#[derive(Args)]
#[command(after_help = "Exit status: 0 passed, 1 violation, 2 no verdict: the run could not begin, a function never \
                        worked, or it was interrupted before any violation. An interrupted run still writes its files.")]
pub struct Chaos {
    /// The seed of knobs, faults and requests; a fresh one if not given. Runs of real processes are not reproducible.
    /// With --plan it needs a COMMAND, and draws the knobs that the plan leaves out
    #[arg(long)]
    seed: Option<u64>,
    /// A plan, as `plan --seed` prints it. Faults that do not apply to real processes are skipped, with the reason
    #[arg(long)]
    plan: Option<PathBuf>,
    /// The store: matrixkv, etcd, etcd-serializable, redis, redis-replicas, or a file like those in
    /// cfg/targets/
    #[arg(long, conflicts_with_all = ["plan", "bug", "server", "old_server"])]
    target: Option<String>,
    /// Seconds of faults and requests, at least 10; the final checks take extra time. With a COMMAND: seconds of
    /// faults, and 0 for only those that it orders [default: 60]
    #[arg(long, value_parser = clap::value_parser!(u64).range(..=SECONDS_MAX))]
    seconds: Option<u64>,
    /// Which faults: chaos, target, program, all, calm, storm, disk, membership, or a file like those in cfg/profiles/.
    /// If not given: chaos for MatrixKV, target for other stores, program for a COMMAND
    #[arg(long)]
    profile: Option<Profile>,
    /// A bug to plant in every node; needs --features planted
    #[arg(long)]
    bug: Option<String>,
    /// The server binary, if it is not next to this one
    #[arg(long)]
    server: Option<PathBuf>,
    /// An older server binary: each node runs that until its first restart, and the new one from then on
    #[arg(long)]
    old_server: Option<PathBuf>,
    /// Where to keep configurations, logs, data and the history; by default a fresh folder that is kept only if the run
    /// fails
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Write each operation of the clients here, as JSON lines, or as Jepsen's EDN if the name ends in .edn
    #[arg(long)]
    history: Option<PathBuf>,
    /// Draw the run as an HTML page
    #[arg(long)]
    html: Option<PathBuf>,
    /// Draw the anomaly that a client saw, if any, as an SVG picture
    #[arg(long)]
    svg: Option<PathBuf>,
    /// Print the knobs, the plan and all counters of a run that passes, too
    #[arg(long, short)]
    verbose: bool,
    #[command(flatten)]
    output: Output,
    /// Your own program, in place of the built-in clients. It finds the nodes in MATRIXKV_NODES, MATRIXKV_REDIS and
    /// MATRIXKV_ETCD, and orders faults at MATRIXKV_CHAOS. The run ends with it, and fails if it does
    #[arg(last = true, conflicts_with_all = ["target", "bug", "old_server", "history", "html", "svg"])]
    command: Vec<OsString>,
}

/// Runs the `chaos` subcommand. Returns whether the run passed.
pub fn chaos(arguments: &Chaos) -> Result<bool, String> {
    let profile = arguments.profile();
    if profile.only_selects_scenarios() {
        return Err(format!("the profile {} needs the simulator: use `run`, `sweep` or `hunt`", profile.name()));
    }
    if profile.has_lasting_fault() {
        return Err(NO_LASTING_FAULT.into());
    }
    let own = std::env::temp_dir().join(format!("matrixkv-chaos-{}", std::process::id()));
    let folder = arguments.dir.clone().unwrap_or(own);
    // Make the path absolute, because the commands of a target file run in a different directory.
    let folder = std::path::absolute(&folder).map_err(|error| format!("{}: {error}", folder.display()))?;
    if !arguments.command.is_empty() {
        return arguments.run_command(folder);
    }
    if arguments.seed.is_some() && arguments.plan.is_some() {
        return Err("--seed cannot be used with --plan, which has its own seed, unless there is a COMMAND".into());
    }
    if arguments.seconds() < SECONDS_MIN {
        return Err(format!("--seconds: at least {SECONDS_MIN}, since the nodes have to start"));
    }
    let (seed, length) = (arguments.seed.unwrap_or_else(fresh_seed), Duration::from_secs(arguments.seconds()));
    let options = if let Some(target) = arguments.other_store() {
        let target: TargetFile = target.parse()?;
        let knobs = Knobs::draw_foreign(seed, target.nodes);
        let plan = Plan::draw(&knobs, length, &profile).without_leaders(target.nodes);
        Options { knobs, plan, software: Software::Foreign(Arc::new(ForeignStore::new(target, &folder))), folder }
    } else if let Some(path) = &arguments.plan {
        let PlanFile { knobs, plan, bug, .. } = PlanFile::read(path)?;
        arguments.own(knobs, plan, bug, folder)?
    } else {
        let knobs = Knobs::draw_real(seed);
        let plan = Plan::draw(&knobs, length, &profile);
        arguments.own(knobs, plan, None, folder)?
    };
    println!("seed {}", options.knobs.seed);
    let Finished { mut report, no_verdict } = chaos::run(&options)?;
    report.chaos_command = Some(arguments.command(options.knobs.seed));
    report.is_foreign = arguments.other_store().is_some();
    if arguments.verbose {
        say(&report.to_string());
    } else if no_verdict.is_some() {
        say(&report.summary());
        report.counters.skip_reasons().iter().for_each(|line| say(line));
        say(&format!("again: {}", report.again()));
    } else {
        say(&report.brief().to_string());
    }
    // Defer write errors: the run is not reproducible, so a bad path for one output must not lose its history.
    let written = arguments.write(&report).and(arguments.output.write(&[(&report).into()]));
    let good = report.verdict() == Verdict::Passed;
    match (good, &arguments.dir) {
        (true, None) if written.is_ok() => {
            let removed = std::fs::remove_dir_all(&options.folder);
            removed.map_err(|error| format!("{}: {error}", options.folder.display()))?;
        }
        _ => {
            write_history(&options.folder.join(HISTORY), &report)?;
            say(&format!("configurations, logs, data and {HISTORY} are in {}", options.folder.display()));
        }
    }
    written?;
    no_verdict.map_or(Ok(good), Err)
}

impl Chaos {
    fn seconds(&self) -> u64 {
        self.seconds.unwrap_or(60)
    }

    /// Runs the user's command under faults. Returns whether it passed.
    fn run_command(&self, folder: PathBuf) -> Result<bool, String> {
        let drawn_from = self.seed.unwrap_or_else(fresh_seed);
        let (knobs, plan) = self.what_for_command(drawn_from)?;
        let options = self.own(knobs, plan, None, folder)?;
        let seed = options.knobs.seed;
        eprintln!("chaos: seed {seed}, {} nodes in {}", options.knobs.nodes, options.folder.display());
        let result = chaos::run_command(&options, &self.command);
        // The logs of the nodes are worth keeping only after a failure.
        let is_failed = result.as_ref().is_ok_and(|finished| finished.report.verdict() != Verdict::Passed);
        if !is_failed && self.dir.is_none() {
            let removed = std::fs::remove_dir_all(&options.folder);
            removed.unwrap_or_else(|error| eprintln!("chaos: {}: {error}", options.folder.display()));
        }
        let Finished { mut report, no_verdict } = result?;
        let mut again: Vec<_> = std::env::args_os().map(|word| shell_word(&word.to_string_lossy())).collect();
        again[0] = program_words();
        if self.seed.is_none() {
            again.insert(2, format!("--seed {drawn_from}"));
        }
        report.chaos_command = Some(again.join(" "));
        if self.verbose {
            warn(&format!("knobs:\n{}plan:\n{}\ncounters:\n{}", report.knobs, report.plan, report.counters));
        }
        report.violations.iter().for_each(|violation| warn(&violation.to_string()));
        report.plan.warnings().chain(report.counters.skip_reasons()).for_each(|line| warn(&line));
        let faults = report.recorded.as_ref().map_or(0, |recorded| recorded.faults.len());
        let is_default_plan = self.plan.is_none() && self.profile.is_none() && self.seconds() > 0;
        if is_default_plan && !is_failed && faults < FAULTS_ENOUGH.min(options.plan.faults.len()) {
            eprintln!(
                "chaos: warning: the command has met only {faults} of {} faults, so this run shows little. Let it work \
                 for {} seconds, or until GET /plan at MATRIXKV_CHAOS says that they are over",
                options.plan.faults.len(),
                self.seconds()
            );
        }
        warn(&format!("{} after {faults} faults", report.verdict().headline()));
        if is_failed {
            warn(&format!("logs and data are in {}", options.folder.display()));
            warn(&format!("again: {}", report.again()));
        }
        self.output.write(&[(&report).into()])?;
        no_verdict.map_or(Ok(!is_failed), |why| Err(format!("chaos: {why}")))
    }

    fn what_for_command(&self, seed: u64) -> Result<(Knobs, Plan), String> {
        // Use large shards, because a real program may write enough to split small ones into thousands.
        let knobs = Knobs { shard_capacity: 64 << 20, ..Knobs::draw_for_program(seed) };
        let Some(path) = &self.plan else {
            let plan = chaos::plan_for_command(&knobs, Duration::from_secs(self.seconds()), self.profile.as_ref());
            return Ok((knobs, plan));
        };
        if self.seconds.is_some() || self.profile.is_some() {
            return Err("a plan has its own faults and times, so it takes neither --seconds nor --profile".into());
        }
        let text = matrixkv::text::read_limited(path, PlanFile::BYTES_MAX).map_err(|error| error.to_string());
        let file = text.and_then(|text| PlanFile::parse_for_program(&text, &knobs));
        let file = file.map_err(|why| format!("{}: {why}", path.display()))?;
        Ok((file.knobs, file.plan))
    }

    /// Returns the target store, unless it is MatrixKV.
    fn other_store(&self) -> Option<&str> {
        self.target.as_deref().filter(|target| *target != "matrixkv")
    }

    /// Builds the options for a run of MatrixKV.
    fn own(&self, mut knobs: Knobs, plan: Plan, planned: Option<Bug>, folder: PathBuf) -> Result<Options, String> {
        if knobs.lasting_fault.is_some() {
            return Err(NO_LASTING_FAULT.into());
        }
        knobs.old_builds = self.old_server.is_some();
        // The real processes are not configured with user accounts.
        knobs.has_users = false;
        // The processes share one host, and `peers` identifies nodes by host.
        knobs.has_peers = false;
        let bug = super::bug(self.bug.as_deref().or(planned.map(Bug::name)))?;
        let program = self.server.clone().map_or_else(chaos::server, Ok)?;
        let software = Software::Own(Server { program, old_program: self.old_server.clone(), bug });
        Ok(Options { knobs, plan, software, folder })
    }

    fn profile(&self) -> Profile {
        let usual = if self.other_store().is_some() { Profile::target } else { Profile::chaos };
        self.profile.clone().unwrap_or_else(usual)
    }

    fn write(&self, report: &Report) -> Result<(), String> {
        let named = |path: &PathBuf, error: std::io::Error| format!("{}: {error}", path.display());
        if let Some(path) = &self.history {
            write_history(path, report)?;
        }
        if let Some((path, card)) = self.svg.as_ref().zip(replay::card_of_run(report)) {
            std::fs::write(path, card).map_err(|error| named(path, error))?;
        }
        if let Some(path) = &self.html {
            let page = replay::page(report, report.again());
            std::fs::write(path, &page).map_err(|error| named(path, error))?;
            say(&format!("drawn in {} ({} bytes)", path.display(), page.len()));
        }
        Ok(())
    }

    /// Returns the command that repeats a run with these arguments and `seed`.
    fn command(&self, seed: u64) -> String {
        let path = |path: &Option<PathBuf>| Some(path.as_ref()?.display().to_string());
        let unless_plan = |value: String| self.plan.is_none().then_some(value);
        let flags = [
            ("--target", self.target.clone()),
            ("--plan", path(&self.plan)),
            ("--seed", unless_plan(seed.to_string())),
            ("--seconds", unless_plan(self.seconds().to_string())),
            ("--profile", unless_plan(self.profile().name().to_owned())),
            ("--bug", self.bug.clone()),
            ("--server", path(&self.server)),
            ("--old-server", path(&self.old_server)),
        ];
        let given = flags.into_iter().filter_map(|(flag, value)| Some(format!(" {flag} {}", shell_word(&value?))));
        format!("{} chaos{}", program_words(), given.collect::<String>())
    }
}

fn write_history(path: &Path, report: &Report) -> Result<(), String> {
    let recorded = report.recorded.as_ref().expect("such a run is recorded");
    write_events(path, &recorded.history).map_err(|error| format!("{}: {error}", path.display()))
}

/// Returns the command with which the user started this program, without arguments.
fn program_words() -> String {
    if is_quick_build() { "cargo sim".into() } else { shell_word(&std::env::args().next().unwrap_or_default()) }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        chaos: Chaos,
    }

    #[test]
    fn the_command_for_another_run_keeps_the_bug_and_the_binaries() {
        let Line { chaos } = Line::parse_from(["chaos", "--old-server", "a b", "--bug", "x", "--plan", "p.toml"]);
        let command = chaos.command(1);
        assert!(command.ends_with(" chaos --plan p.toml --bug x --old-server 'a b'"), "{command}");
    }
}
