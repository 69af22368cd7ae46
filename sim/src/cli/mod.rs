//! The command line: run a seed or a plan, sweep over many, compare runs, shrink a failing one, check a history, hunt
//! planted bugs, measure Prophet.

/// Shadows the standard macro in this module and its children, to escape control characters. A message may quote a key,
/// a file or a node's response, which must not be able to control the terminal.
macro_rules! eprintln {
    ($($message:tt)+) => { std::eprintln!("{}", matrixkv::text::printable_lines(&format!($($message)+))) };
}

mod chaos;
mod components;
mod explain;
mod explore;
mod histories;
mod hunt;
mod mutants;
mod output;
mod plans;
mod rate;
mod scale;
mod sweep;
mod twice;

use std::{
    ops::Range,
    path::{Path, PathBuf},
    process::ExitCode,
};

use clap::{Args, Parser, Subcommand};
use matrixkv::planted::{Bug, CAN_PLANT_BUGS};
use matrixkv_sim::{
    bench::prophet,
    env::{SimDisk, Trace},
    interrupt,
    parallel::cores,
    plan_file::PlanFile,
    run::{self, Options, Verdict},
    show::shell_word,
};

use self::output::Output;

#[derive(Parser)]
#[command(
    name = "matrixkv-sim",
    version,
    about = "Tests stores and programs under faults, checks histories, and simulates MatrixKV clusters from one seed",
    after_help = "The commands from `hunt` on are for contributors to MatrixKV."
)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Test your own store (--target), your own program (-- COMMAND) or MatrixKV under faults, on real processes
    Chaos(Box<chaos::Chaos>),
    /// Check histories of Jepsen, Maelstrom or this program: registers, mutexes, counters, sets, banks and transactions
    Check(histories::Check),
    /// Write a history in another format
    Convert(histories::Convert),
    /// Run one seed or plan and report
    Run(Run),
    /// Print the plan of a seed: what `run --plan` reads
    Plan(plans::Print),
    /// Explain the faults and knobs of a plan
    Explain(explain::Explain),
    /// Shrink a failing run to a small plan that still fails
    Shrink(plans::Shrink),
    /// Draw a run as a self-contained HTML page
    Replay(plans::Replay),
    /// Run many seeds; exit status 1 if one fails
    Sweep(sweep::Arguments),
    /// Run fresh seeds, the explorer and the engine, keep each failure, and list what was never reached
    Hunt(hunt::Hunt),
    /// Search orders of messages, faults and requests on a few stores; exit status 1 if a schedule fails
    Explore(explore::Explore),
    /// Crash the storage engine alone, and compare it with a model; exit status 1 if a seed fails
    Engine(components::Seeds),
    /// Run the etcd layer alone, over a double of its storage with faults; exit status 1 if a seed fails
    Etcd(components::Seeds),
    /// Run a story, such as one that `explore` wrote, and print its output; exit status 1 if a check fails
    Story(explore::Story),
    /// Run seeds in two processes each and compare their traces
    Twice(twice::Twice),
    /// Plant bugs one at a time and see which seed finds each
    Mutants(mutants::Mutants),
    /// Measure Prophet alone, with simulated stores and many shards; exit status 1 if some are not repaired or balanced
    Prophet(prophet::Options),
    /// Measure how many planted bugs are found per CPU minute
    Rate(rate::Rate),
    /// Measure the throughput of clusters of several sizes, by the simulator's costs; exit status 1 if a request fails
    Scale(scale::Scale),
}

impl Command {
    /// Returns whether the command has results to save or summarize after a signal. Other commands print each result
    /// immediately.
    fn concludes_after_signal(&self) -> bool {
        matches!(self, Command::Sweep(_) | Command::Hunt(_) | Command::Shrink(_) | Command::Explore(_))
    }

    /// Returns whether the command runs long enough to justify an optimized build.
    fn is_heavy(&self) -> bool {
        use Command::{Explore, Hunt, Mutants, Prophet, Rate, Scale, Shrink, Sweep, Twice};
        matches!(
            self,
            Sweep(_) | Hunt(_) | Shrink(_) | Explore(_) | Twice(_) | Mutants(_) | Rate(_) | Prophet(_) | Scale(_)
        )
    }
}

#[derive(Args)]
struct Run {
    #[command(flatten)]
    chosen: plans::Chosen,
    /// Write each operation of the clients here, as JSON lines, or as Jepsen's EDN (one file per key) if it ends in
    /// .edn
    #[arg(long)]
    history: Option<PathBuf>,
    /// Write the trace here
    #[arg(long)]
    trace: Option<PathBuf>,
    /// Write the logs of all nodes here
    #[arg(long)]
    log: Option<PathBuf>,
    /// Print nothing but the hash of the trace
    #[arg(long)]
    hash_only: bool,
    /// Print the knobs, the plan and all counters of a run that passes, too
    #[arg(long, short)]
    verbose: bool,
    /// Plant no bug, even if the plan names one
    #[arg(long, conflicts_with = "bug")]
    without_bug: bool,
    #[command(flatten)]
    output: Output,
}

/// Runs the command line. Exits with 0 on success, 1 if a problem was found, and 2 if the command could not be
/// executed; `check` also uses 3 for undecided. A command that a signal interrupts before it finds a problem exits with
/// 128 plus the signal number.
pub fn main() -> ExitCode {
    let command = Cli::parse().command;
    if !matches!(command, Command::Chaos(_)) {
        // Let `matrixkv-sim run ... | head` exit quietly, as other tools do. `chaos` keeps ignoring SIGPIPE, because it
        // must see write errors on its sockets.
        sigpipe::reset();
    }
    if command.concludes_after_signal() {
        interrupt::catch();
    }
    if command.is_heavy() && run::is_quick_build() {
        suggest_release_build();
    }
    let good = match command {
        Command::Run(run) => run_one(run),
        Command::Scale(arguments) => scale::scale(&arguments),
        Command::Plan(print) => plans::print(&print),
        Command::Replay(replay) => plans::replay(&replay),
        Command::Chaos(options) => chaos::chaos(&options),
        Command::Shrink(shrink) => plans::shrink_one(&shrink),
        Command::Sweep(arguments) => sweep::sweep(&arguments),
        Command::Explain(arguments) => explain::explain(&arguments),
        Command::Twice(arguments) => twice::twice(&arguments),
        Command::Hunt(hunt) => hunt::hunt(&hunt),
        Command::Explore(arguments) => explore::explore(&arguments),
        Command::Engine(arguments) => components::ENGINE.run_until_failure(&arguments),
        Command::Etcd(arguments) => components::ETCD_LAYER.run_until_failure(&arguments),
        Command::Story(story) => explore::story(&story),
        Command::Check(check) => return histories::check(&check),
        Command::Convert(convert) => histories::convert(&convert),
        Command::Mutants(arguments) => mutants::mutants(&arguments),
        Command::Prophet(options) => Ok(measure_prophet(options)),
        Command::Rate(rate) => rate::rate(&rate),
    };
    match good {
        Ok(true) => interrupt::exit_status().map_or(ExitCode::SUCCESS, ExitCode::from),
        Ok(false) => ExitCode::FAILURE,
        Err(why) => {
            eprintln!("{why}");
            ExitCode::from(2)
        }
    }
}

fn suggest_release_build() {
    let words: Vec<_> = std::env::args_os().skip(1).map(|word| shell_word(&word.to_string_lossy())).collect();
    eprintln!(
        "note: `cargo sim` builds quickly, but is slow for many runs. A release build runs several times as fast:"
    );
    eprintln!("  {} {}", run::release_simulator(CAN_PLANT_BUGS), words.join(" "));
}

/// Returns the verdict that starts the last line of a search's output.
fn verdict(is_good: bool) -> &'static str {
    match (is_good, interrupt::is_interrupted()) {
        (true, false) => "ok",
        (true, true) => "INTERRUPTED",
        (false, false) => "FAILED",
        (false, true) => "FAILED, and interrupted",
    }
}

/// Parses a non-empty range of seeds, `A..B`.
fn seeds(text: &str) -> Result<Range<u64>, String> {
    let (start, end) = text.split_once("..").ok_or("expected A..B, as 0..1000")?;
    let number = |text: &str| text.parse::<u64>().map_err(|error| format!("{text:?}: {error}"));
    let range = number(start)?..number(end)?;
    if range.is_empty() { Err(format!("{text} has no seed in it")) } else { Ok(range) }
}

fn run_one(arguments: Run) -> Result<bool, String> {
    let PlanFile { bug, knobs, plan, .. } = arguments.chosen.load(arguments.without_bug)?;
    let (history, trace, log) = (arguments.history, arguments.trace, arguments.log);
    let mut report = matrixkv_sim::search::run(Options { bug, history, trace, log, ..Options::of_plan(knobs, plan) });
    // The plan file names its bug, so it does not reproduce a run with `--without-bug`.
    report.plan_file = arguments.chosen.plan_file().filter(|_| !arguments.without_bug);
    histories::require_successes(&mut report);
    if arguments.hash_only {
        println!("{:016x}", report.trace_hash.expect("a simulated run has a trace"));
    } else {
        report.keep_plan(Path::new(""));
        if arguments.verbose { println!("{report}") } else { println!("{}", report.brief()) }
    }
    arguments.output.write(&[(&report).into()])?;
    Ok(report.verdict() == Verdict::Passed)
}

/// Returns false if the cluster is not repaired and balanced at the end of the benchmark.
fn measure_prophet(options: prophet::Options) -> bool {
    prophet::measure(&SimDisk::new(0, 0, Trace::new()), options).inspect_err(|why| println!("{why}")).is_ok()
}

/// Returns an error that explains how to build with planted bugs, unless this build has them.
fn require_planted_build() -> Result<(), String> {
    let how = "cargo run --release -p matrixkv-sim --features planted -- mutants";
    CAN_PLANT_BUGS.ok_or_else(|| format!("this build carries no planted bugs; build one that does:\n  {how}"))
}

/// Returns the bug to plant, if one is named.
fn bug(name: Option<&str>) -> Result<Option<Bug>, String> {
    let Some(name) = name else { return Ok(None) };
    require_planted_build()?;
    let names: Vec<_> = Bug::ALL.iter().map(|bug| bug.name()).collect();
    let found = Bug::ALL.iter().copied().find(|bug| bug.name() == name);
    found.map(Some).ok_or_else(|| format!("no such bug {name:?}; there are {}", names.join(", ")))
}
