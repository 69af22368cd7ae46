//! Checks determinism: a seed must produce the same trace, byte for byte, in another process, in another build, and as
//! one of many seeds in one process. Traces are compared by hash, and line by line if two processes disagree.

use std::{
    collections::BTreeMap,
    fs,
    ops::Range,
    path::{Path, PathBuf},
    process::Command,
};

use clap::Args;
use matrixkv_sim::{
    run::Options,
    search::{self, run, scenarios::Length},
};

#[derive(Args)]
pub struct Twice {
    /// One seed. The next one runs too, since two seeds must differ
    #[arg(long, conflicts_with = "seeds", required_unless_present = "seeds")]
    seed: Option<u64>,
    /// Several, as A..B
    #[arg(long, value_parser = super::seeds)]
    seeds: Option<Range<u64>>,
    /// Simulated seconds of each seed. Without it a seed takes up to 60
    #[arg(long)]
    seconds: Option<u64>,
    /// Another build of this program for the second run, such as one without optimisation
    #[arg(long)]
    other_binary: Option<PathBuf>,
    /// Run all seeds in one process the second time, this many at a time
    #[arg(long, conflicts_with = "other_binary")]
    together: Option<usize>,
    /// A bug to plant in both runs; needs --features planted
    #[arg(long)]
    bug: Option<String>,
}

/// Runs each seed twice. Returns whether both runs of each seed had the same trace, and no two seeds did.
pub fn twice(arguments: &Twice) -> Result<bool, String> {
    let bug = super::bug(arguments.bug.as_deref())?;
    let this = std::env::current_exe().map_err(|error| format!("cannot find this program: {error}"))?;
    let given = arguments.seeds.clone().or(arguments.seed.map(|seed| seed..seed + 1)).expect("clap requires one");
    // Run one extra seed. Equal traces prove nothing unless different seeds produce different traces.
    let seeds = given.start..given.end + 1;
    let together = arguments.together.map(|jobs| {
        search::map(&seeds, jobs, |seed| {
            let report = run(Options { bug, ..Options::of_seed(seed, Length::of_flag(arguments.seconds)) });
            format!("{:016x}", report.trace_hash.expect("a simulated run has a trace"))
        })
    });
    let (mut seeds_by_hash, mut is_good) = (BTreeMap::new(), true);
    for seed in seeds {
        match arguments.compare(&this, seed, together.as_ref().map(|hashes| &hashes[&seed])) {
            Ok(hash) => {
                println!("seed {seed}: trace {hash}, twice");
                if let Some(earlier) = seeds_by_hash.insert(hash, seed) {
                    println!("seeds {earlier} and {seed} have the same trace");
                    is_good = false;
                }
            }
            Err(why) => {
                println!("{why}");
                is_good = false;
            }
        }
    }
    Ok(is_good)
}

impl Twice {
    /// Runs `seed` in a process of `this` binary, and compares its trace with the hash `among_others`, or else with a
    /// second process. Returns the hash if they agree, and otherwise a description of the difference.
    fn compare(&self, this: &Path, seed: u64, among_others: Option<&String>) -> Result<String, String> {
        let first = self.hash(this, seed, &[])?;
        let other = self.other_binary.as_deref().unwrap_or(this);
        let second = among_others.cloned().map_or_else(|| self.hash(other, seed, &[]), Ok)?;
        if first == second {
            return Ok(first);
        }
        if among_others.is_some() {
            return Err(format!("seed {seed}: trace {first} alone, {second} among others"));
        }
        let hashes = format!("seed {seed}: trace {first}, then {second}");
        match (self.trace(this, seed), self.trace(other, seed)) {
            (Ok(a), Ok(b)) => Err(format!("{hashes}\n{}", difference(&a, &b))),
            (Err(why), _) | (_, Err(why)) => Err(format!("{hashes}; no text to compare: {why}")),
        }
    }

    fn trace(&self, binary: &Path, seed: u64) -> Result<String, String> {
        let directory = tempfile::tempdir().map_err(|error| error.to_string())?;
        let file = directory.path().join("trace");
        self.hash(binary, seed, &["--trace", &file.display().to_string()])?;
        fs::read_to_string(&file).map_err(|error| format!("{}: {error}", file.display()))
    }

    /// Runs `seed` in a child process, and returns the printed hash. Ignores the exit status, because a failing seed
    /// has a trace too.
    fn hash(&self, binary: &Path, seed: u64, more: &[&str]) -> Result<String, String> {
        let mut command = Command::new(binary);
        command.args(["run", "--hash-only", "--seed", &seed.to_string()]).args(more);
        if let Some(seconds) = self.seconds {
            command.args(["--seconds", &seconds.to_string()]);
        }
        if let Some(bug) = &self.bug {
            command.args(["--bug", bug]);
        }
        let output = command.output().map_err(|error| format!("{}: {error}", binary.display()))?;
        let printed = String::from_utf8_lossy(&output.stdout).trim().to_owned();
        if printed.len() == 16 {
            return Ok(printed);
        }
        Err(format!("{} ended with {} and printed {printed}", binary.display(), output.status))
    }
}

/// Returns the first line that differs, with the lines before it as context.
fn difference(a: &str, b: &str) -> String {
    const BEFORE: usize = 10;
    let (a, b): (Vec<_>, Vec<_>) = (a.lines().collect(), b.lines().collect());
    let Some(at) = (0..a.len().max(b.len())).find(|line| a.get(*line) != b.get(*line)) else {
        return "the texts agree this time: a third and a fourth run gave the same".into();
    };
    let mut text = format!("the traces differ from line {} on:\n", at + 1);
    for line in &a[at.saturating_sub(BEFORE)..at] {
        text += &format!("    {line}\n");
    }
    let line = |text: &[&str]| text.get(at).copied().unwrap_or("(the end)").to_owned();
    text + &format!("  1 {}\n  2 {}", line(&a), line(&b))
}

#[cfg(test)]
mod tests {
    use super::difference;

    #[test]
    fn the_first_line_that_differs_is_shown() {
        assert_eq!(difference("a\nb\nc", "a\nx\nc"), "the traces differ from line 2 on:\n    a\n  1 b\n  2 x");
        assert!(difference("a", "a\nb").contains("1 (the end)"));
    }
}
