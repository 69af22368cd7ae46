//! Checks determinism: a seed must produce the same trace, byte for byte, in another process, in another build, and as
//! one of many seeds in one process. Traces are compared by hash, and line by line if two processes disagree.

use std::{
    collections::BTreeMap,
    fs,
    ops::RangeInclusive,
    path::{Path, PathBuf},
    process::Command,
};

use matrixkv::planted::Bug;
use matrixkv_sim::{
    run::{Options, run},
    scenarios::Length,
    search,
};

/// How a seed is run.
#[derive(Clone, Copy, Debug)]
pub struct How {
    /// The simulated seconds, or `None` to let the seed choose.
    pub seconds: Option<u64>,
    /// A planted bug, which leaks nondeterminism on purpose.
    pub bug: Option<Bug>,
}

/// What a seed's run in its own process is compared with.
#[derive(Clone, Debug)]
pub enum Second {
    /// A run in another process, of the binary at this path.
    Process(PathBuf),
    /// These trace hashes, by seed.
    Known(BTreeMap<u64, String>),
}

/// The options of a comparison.
#[derive(Clone, Debug)]
pub struct Twice {
    /// The binary for the first run.
    pub first: PathBuf,
    /// The second run.
    pub second: Second,
    /// The options of both runs.
    pub how: How,
}

/// Runs all `seeds` in this process, `jobs` at a time, and returns the hash of each trace.
pub fn together(seeds: &RangeInclusive<u64>, jobs: usize, how: How) -> BTreeMap<u64, String> {
    search::map(&(*seeds.start()..seeds.end() + 1), jobs, |seed| {
        let options = Options::of_seed(seed, Length::of_flag(how.seconds));
        let report = run(Options { bug: how.bug, ..options });
        format!("{:016x}", report.trace_hash.expect("a simulated run has a trace"))
    })
}

impl Twice {
    /// Returns the hash of `seed`'s trace if both runs agree, and otherwise a description of the difference.
    pub fn compare(&self, seed: u64) -> Result<String, String> {
        let first = self.how.hash(&self.first, seed)?;
        match &self.second {
            Second::Process(second) => {
                let hash = self.how.hash(second, seed)?;
                if first == hash { Ok(first) } else { Err(self.first_difference(seed, &first, second, &hash)) }
            }
            Second::Known(hashes) => match hashes.get(&seed) {
                Some(hash) if *hash == first => Ok(first),
                Some(hash) => Err(format!("seed {seed}: trace {first} alone, {hash} among others")),
                None => Err(format!("seed {seed} was not run among others")),
            },
        }
    }

    fn first_difference(&self, seed: u64, first: &str, second: &Path, hash: &str) -> String {
        let hashes = format!("seed {seed}: trace {first}, then {hash}");
        let texts = self.how.text(&self.first, seed).and_then(|a| {
            let b = self.how.text(second, seed)?;
            Ok((a, b))
        });
        match texts {
            Ok((a, b)) => format!("{hashes}\n{}", difference(&a, &b)),
            Err(why) => format!("{hashes}; no text to compare: {why}"),
        }
    }
}

impl How {
    fn hash(self, binary: &Path, seed: u64) -> Result<String, String> {
        let printed = self.run(binary, seed, &["--hash-only"])?;
        Ok(printed.trim().to_owned())
    }

    fn text(self, binary: &Path, seed: u64) -> Result<String, String> {
        let directory = tempfile::tempdir().map_err(|error| error.to_string())?;
        let file = directory.path().join("trace");
        self.run(binary, seed, &["--hash-only", "--trace", &file.display().to_string()])?;
        fs::read_to_string(&file).map_err(|error| format!("{}: {error}", file.display()))
    }

    /// Runs `seed` in a child process, and returns the printed hash. Ignores the exit status, because a failing seed
    /// has a trace too.
    fn run(self, binary: &Path, seed: u64, more: &[&str]) -> Result<String, String> {
        let mut command = Command::new(binary);
        command.args(["run", "--seed", &seed.to_string()]).args(more);
        if let Some(seconds) = self.seconds {
            command.args(["--seconds", &seconds.to_string()]);
        }
        if let Some(bug) = self.bug {
            command.args(["--bug", bug.name()]);
        }
        let output = command.output().map_err(|error| format!("{}: {error}", binary.display()))?;
        let printed = String::from_utf8_lossy(&output.stdout).into_owned();
        if printed.trim().len() == 16 {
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
