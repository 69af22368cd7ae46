//! The report of a user's test that has failed, and its files.

use std::{
    fmt::{self, Write as _},
    panic::Location,
    path::{Path, PathBuf},
};

use crate::{
    history::Outcome,
    plan_file::PlanFile,
    replay,
    run::{Recorded, Report},
    show::shell_word,
};

/// The variables that replay a run: a seed or a range `A..B` of seeds, and the file of a plan.
pub(super) const SEED_VARIABLE: &str = "MATRIXKV_SEED";
pub(super) const PLAN_VARIABLE: &str = "MATRIXKV_PLAN";

/// Requests that a report shows: the last ones with an unknown outcome, and the last ones of all.
const SHOWN: usize = 4;

/// A run that has failed, after its faults were shrunk. It prints as a report, with the command that replays it.
#[derive(Clone)]
pub struct TestFailure(Box<Details>);

#[derive(Clone)]
struct Details {
    seed: u64,
    message: String,
    faults: Vec<String>,
    plan: Option<PathBuf>,
    page: Option<PathBuf>,
    text: String,
}

impl TestFailure {
    /// The lowest seed that fails.
    pub fn seed(&self) -> u64 {
        self.0.seed
    }

    /// The message of the panic with its place, or another reason.
    pub fn message(&self) -> &str {
        &self.0.message
    }

    /// The drawn or planned faults that are left, in words.
    pub fn faults(&self) -> &[String] {
        &self.0.faults
    }

    /// The file with the plan of those faults, if it could be written.
    pub fn plan(&self) -> Option<&Path> {
        self.0.plan.as_deref()
    }

    /// The HTML page of the run, if it could be written.
    pub fn page(&self) -> Option<&Path> {
        self.0.page.as_deref()
    }

    /// Describes `report`, which is left of `seed` and its `drawn` faults, and writes its plan and its page.
    pub(super) fn save(seed: u64, drawn: usize, report: &Report, caller: &Location<'_>) -> Self {
        // The test harness gives the name of a test to its thread, unless it has only one.
        let test = std::thread::current().name().filter(|name| *name != "main").map(str::to_owned);
        let command = format!("cargo test {}", test.as_deref().unwrap_or_default());
        let name = format!("{}-{}", test.as_deref().unwrap_or(caller.file()), caller.line());
        let name = name.replace(|letter: char| !letter.is_alphanumeric() && letter != '_', "-");
        let mut text = String::new();
        let violation = &report.violations[0];
        let mut line = |line: String| writeln!(text, "{}", line.trim_end()).expect("a string grows");
        line(format!("seed {seed} fails at {:.3} s: {}", violation.at.as_secs_f64(), violation.message));
        line(format!("\n{} of its {drawn} planned faults are left. The run had:", report.plan.faults.len()));
        report.recorded.iter().flat_map(events).for_each(&mut line);
        line(format!("\nagain:   {SEED_VARIABLE}={seed} {command}"));

        let about = Some(format!("left of seed {seed}: {}", violation.message));
        let file = PlanFile { about, bug: None, breaks: None, knobs: report.knobs.clone(), plan: report.plan.clone() };
        let plan = file.text().and_then(|text| write(&format!("{name}.toml"), &text));
        let again =
            plan.as_ref().map(|path| format!("{PLAN_VARIABLE}={} {command}", shell_word(&path.display().to_string())));
        line(format!("shrunk:  {}", again.as_ref().unwrap_or_else(|why| why)));
        let page = report.recorded.as_ref().ok_or_else(|| "the run was not recorded".to_owned());
        let page = page.and_then(|_| write(&format!("{name}.html"), &replay::page(report, again.unwrap_or_default())));
        line(format!("page:    {}", page.as_ref().map_or_else(String::clone, |path| path.display().to_string())));

        let faults = report.plan.faults.iter().map(ToString::to_string).collect();
        let message = violation.message.clone();
        TestFailure(Box::new(Details { seed, message, faults, plan: plan.ok(), page: page.ok(), text }))
    }
}

/// The faults of a run and some of its requests, by time.
fn events(recorded: &Recorded) -> Vec<String> {
    let Recorded { faults, exchanges, machines, .. } = recorded;
    let places = (0..exchanges.len()).rev();
    let unknown = places.clone().filter(|place| exchanges[*place].outcome() == Outcome::Unknown).take(SHOWN);
    let shown: std::collections::BTreeSet<_> = unknown.chain(places.take(SHOWN)).collect();
    let requests = shown.into_iter().map(|place| &exchanges[place]);
    let mut events: Vec<_> = requests.map(|one| (one.began, format!("{}: {one}", machines[one.machine]))).collect();
    events.extend(faults.iter().map(|(span, text)| (span.start, format!("fault {text}"))));
    events.sort_by_key(|(at, _)| *at);
    events.into_iter().map(|(at, text)| format!("  {:>9.3} s  {text}", at.as_secs_f64())).collect()
}

/// Writes a file into cargo's target folder, in which the test program lies, or else into the temporary one.
fn write(name: &str, text: &str) -> Result<PathBuf, String> {
    let program = std::env::current_exe().unwrap_or_default();
    let target = program.parent().filter(|folder| folder.ends_with("deps")).and_then(|deps| deps.parent()?.parent());
    let folder = target.map_or_else(std::env::temp_dir, Path::to_owned).join("matrixkv-sim");
    let path = folder.join(name);
    let written = std::fs::create_dir_all(&folder).and_then(|()| std::fs::write(&path, text));
    written.map_err(|error| format!("cannot write {}: {error}", path.display()))?;
    Ok(path)
}

impl fmt::Display for TestFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.text)
    }
}

/// The same, so that `unwrap` prints the report.
impl fmt::Debug for TestFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl std::error::Error for TestFailure {}
