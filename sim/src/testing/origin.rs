//! The origin of a failing run: the variables that have chosen it, the command that repeats it, and its files' names.
//!
//! Invariant: no command that a report prints writes a file which that report names for another run.

use std::{panic::Location, path::Path};

use crate::show::shell_word;

/// The environment variables that replay a run: a seed or a range `A..B` of seeds, and the path of a plan file.
pub(super) const SEED_VARIABLE: &str = "MATRIXKV_SEED";
pub(super) const PLAN_VARIABLE: &str = "MATRIXKV_PLAN";

/// The call site of `Test::run`, and the values of the environment variables.
pub(super) struct Origin<'a> {
    pub caller: &'a Location<'a>,
    pub seeds: Option<String>,
    pub plan: Option<String>,
}

impl Origin<'_> {
    /// Returns whether the test chose its runs itself, without an override from the environment.
    pub fn is_own(&self) -> bool {
        self.seeds.is_none() && self.plan.is_none()
    }

    /// Returns whether the variables select a single run, which is reported without shrinking. A range of seeds is a
    /// search instead, and its failure is shrunk.
    pub fn is_replay(&self) -> bool {
        self.seeds.as_ref().map_or(self.plan.is_some(), |seeds| !seeds.contains(".."))
    }

    /// Returns the plan file if it defines the whole run, including the seed.
    pub fn whole_plan(&self) -> Option<&str> {
        self.plan.as_deref().filter(|_| self.seeds.is_none())
    }

    /// Returns the title of the run of `seed` in reports.
    pub fn title(&self, seed: u64) -> String {
        match (&self.plan, &self.seeds) {
            (None, _) => format!("seed {seed}"),
            (Some(_), None) => "the plan".into(),
            (Some(_), Some(_)) => format!("the plan with seed {seed}"),
        }
    }

    /// Returns the command that repeats the run of `seed`, before any shrinking.
    pub fn again(&self, seed: u64) -> String {
        let seed = self.whole_plan().is_none().then_some(seed);
        command(seed, self.plan.as_deref().map(Path::new))
    }

    /// Returns the base name for the files of the run of `seed`, without an extension.
    pub fn file_name(&self, seed: u64, is_shrunk: bool) -> String {
        let plain = |name: &str| name.replace(|letter: char| !letter.is_alphanumeric() && letter != '_', "-");
        let mut name = plain(&format!("{}-{}", test().as_deref().unwrap_or(self.caller.file()), self.caller.line()));
        if let Some(stem) = self.plan.as_ref().and_then(|plan| Path::new(plan).file_stem()) {
            let stem = plain(&stem.to_string_lossy());
            name = if stem.starts_with(&name) { stem } else { format!("{name}-{stem}") } + "-replay";
        }
        if self.seeds.is_some() {
            name += &format!("-seed-{seed}{}", if is_shrunk { "-shrunk" } else { "" });
        }
        name
    }
}

/// Returns the command that runs the current test with the given seed and plan.
pub(super) fn command(seed: Option<u64>, plan: Option<&Path>) -> String {
    let seed = seed.map(|seed| format!("{SEED_VARIABLE}={seed}"));
    let plan = plan.map(|path| format!("{PLAN_VARIABLE}={}", shell_word(&path.display().to_string())));
    let words: Vec<_> = [seed, plan, Some("cargo test".into()), test()].into_iter().flatten().collect();
    words.join(" ")
}

/// Returns the name of the current test. The test harness names each thread after its test, unless it runs
/// single-threaded.
fn test() -> Option<String> {
    std::thread::current().name().filter(|name| *name != "main").map(str::to_owned)
}
