//! The schedule explorer, and the stories that it writes.

use std::path::{Path, PathBuf};

use clap::Args;
use matrixkv::planted::{Bug, plant};
use matrixkv_sim::{
    interrupt::is_interrupted,
    run::command_line,
    search::explore::{Failure, Options, ROUND, Search, shrink},
    show::shell_word,
    story,
};

use super::{plans, rate::processor_seconds};

#[derive(Args)]
pub struct Explore {
    /// Decides all schedules
    #[arg(long, default_value_t = 0)]
    seed: u64,
    /// After how many CPU minutes to stop, all jobs together
    #[arg(long, default_value_t = 5.0, value_parser = minutes)]
    minutes: f64,
    /// Stop after so many schedules instead, rounded up to a multiple of 50
    #[arg(long, conflicts_with = "minutes")]
    schedules: Option<u64>,
    /// How many at a time; it does not change what is found
    #[arg(long, default_value_t = super::cores())]
    jobs: usize,
    /// A bug to plant; needs --features planted
    #[arg(long)]
    bug: Option<String>,
    /// Draw each schedule anew, instead of going on from those that reached rare situations
    #[arg(long)]
    unsteered: bool,
    /// Print how many schedules reached each probe
    #[arg(long)]
    probes: bool,
    /// Where the story of a failure is written [default: failed-schedule-SEED.txt]
    #[arg(long, value_name = "FILE")]
    keep: Option<PathBuf>,
}

#[derive(Args)]
pub struct Story {
    /// A file like those in tests/stories/
    file: PathBuf,
    /// A bug to plant; needs --features planted
    #[arg(long)]
    bug: Option<String>,
}

fn minutes(text: &str) -> Result<f64, String> {
    let minutes = text.parse().ok().filter(|minutes: &f64| minutes.is_finite() && *minutes >= 0.0);
    minutes.ok_or_else(|| "a number of minutes is valid, such as 5 or 0.5".into())
}

/// Explores schedules until one fails or the limit is reached. Returns whether all passed.
pub fn explore(arguments: &Explore) -> Result<bool, String> {
    let Explore { seed, minutes, schedules, jobs, .. } = *arguments;
    let bug = super::bug(arguments.bug.as_deref())?;
    let mut search = Search::new(Options { seed, bug, jobs, is_steered: !arguments.unsteered });
    let began = processor_seconds();
    let (failure, seconds) = loop {
        let failure = search.round();
        let seconds = processor_seconds() - began;
        let is_spent = schedules.map_or(seconds >= minutes * 60.0, |most| search.schedules >= most);
        if failure.is_some() || is_spent || is_interrupted() {
            break (failure, seconds);
        }
    };
    if arguments.probes {
        search.probes.iter().for_each(|(probe, schedules)| println!("{schedules:>8}  {probe}"));
    }
    println!(
        "seed {seed}: {} schedules in {seconds:.1} CPU seconds, {:.0} per CPU minute; {} probes and {} situations reached, {} undecided",
        search.schedules,
        search.schedules as f64 * 60.0 / seconds.max(0.01),
        search.probes.len(),
        search.situations(),
        search.undecided
    );
    let Some(failure) = failure else {
        println!("{}: none of {} schedules failed", super::verdict(true), search.schedules);
        return Ok(true);
    };
    let path = arguments.keep.clone().unwrap_or_else(|| format!("failed-schedule-{seed}.txt").into());
    keep(&failure, bug, &path)?;
    let steering = if arguments.unsteered { " --unsteered" } else { "" };
    let schedules = failure.number.next_multiple_of(ROUND);
    println!("again: {}", command_line(&format!("explore --seed {seed} --schedules {schedules}{steering}"), bug));
    Ok(false)
}

/// Shrinks a failing schedule to a story, prints it, and saves it at `path`.
pub fn keep(failure: &Failure, bug: Option<Bug>, path: &Path) -> Result<(), String> {
    println!("schedule {} FAILED after {} commands: {}", failure.number, failure.lines.len(), failure.violation);
    let file = shrink(failure, bug);
    println!("\n{file}");
    plans::write(path, &file)?;
    println!("kept as a story: {}", command_line(&format!("story {}", shell_word(&path.to_string_lossy())), bug));
    Ok(())
}

/// Maximum size of a story file.
const STORY_BYTES_MAX: u64 = 16 << 20;

/// Runs a story, and prints it with this build's output. Returns whether it passed its checks.
pub fn story(arguments: &Story) -> Result<bool, String> {
    let path = &arguments.file;
    let file =
        matrixkv::text::read_limited(path, STORY_BYTES_MAX).map_err(|error| format!("{}: {error}", path.display()))?;
    plant(super::bug(arguments.bug.as_deref())?);
    let (output, verdict) = story::run(&file);
    if let Some(mistake) = verdict.mistake {
        return Err(format!("{}: {}", path.display(), mistake.escape_debug()));
    }
    print!("{output}");
    Ok(verdict.violations.is_empty() && !verdict.is_undecided)
}
