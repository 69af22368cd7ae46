//! The origin of a failing run: the variables that have chosen it, the command that repeats it, and its files' names.
//!
//! Invariant: no command that a report prints writes a file which that report names for another run.

use std::{panic::Location, path::Path};

use crate::show::shell_word;

/// The variables that replay a run: a seed or a range `A..B` of seeds, and the file of a plan.
pub(super) const SEED_VARIABLE: &str = "MATRIXKV_SEED";
pub(super) const PLAN_VARIABLE: &str = "MATRIXKV_PLAN";

/// A call of `Test::run`, and the values of the variables.
pub(super) struct Origin<'a> {
    pub caller: &'a Location<'a>,
    pub seeds: Option<String>,
    pub plan: Option<String>,
}

impl Origin<'_> {
    /// Whether the test has chosen its runs itself.
    pub fn is_own(&self) -> bool {
        self.seeds.is_none() && self.plan.is_none()
    }

    /// Whether the variables name one run, which is shown as it is. A range is a search, whose failure is shrunk.
    pub fn is_replay(&self) -> bool {
        self.seeds.as_ref().map_or(self.plan.is_some(), |seeds| !seeds.contains(".."))
    }

    /// The file that holds all of the run, its seed too.
    pub fn whole_plan(&self) -> Option<&str> {
        self.plan.as_deref().filter(|_| self.seeds.is_none())
    }

    /// The run of `seed` in words.
    pub fn title(&self, seed: u64) -> String {
        match (&self.plan, &self.seeds) {
            (None, _) => format!("seed {seed}"),
            (Some(_), None) => "the plan".into(),
            (Some(_), Some(_)) => format!("the plan with seed {seed}"),
        }
    }

    /// The command that repeats the run of `seed`, before any shrinking.
    pub fn again(&self, seed: u64) -> String {
        let seed = self.whole_plan().is_none().then_some(seed);
        command(seed, self.plan.as_deref().map(Path::new))
    }

    /// The name of the files of that run, without an extension.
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

/// The command that runs the present test with these variables.
pub(super) fn command(seed: Option<u64>, plan: Option<&Path>) -> String {
    let seed = seed.map(|seed| format!("{SEED_VARIABLE}={seed}"));
    let plan = plan.map(|path| format!("{PLAN_VARIABLE}={}", shell_word(&path.display().to_string())));
    let words: Vec<_> = [seed, plan, Some("cargo test".into()), test()].into_iter().flatten().collect();
    words.join(" ")
}

/// The test harness gives the name of a test to its thread, unless it has only one.
fn test() -> Option<String> {
    std::thread::current().name().filter(|name| *name != "main").map(str::to_owned)
}
