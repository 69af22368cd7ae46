//! The report of a run. For a failure it has the violation, the events before it, the knobs, and the command that
//! repeats the run.

use std::{
    collections::BTreeMap,
    fmt,
    path::{Path, PathBuf},
    time::Duration,
};

use matrixkv::planted::Bug;

use super::Recorded;
use crate::{
    check::{Invariant, Line, Story, Violation},
    fault::Fault,
    knobs::Knobs,
    plan::Plan,
    plan_file::PlanFile,
    record::{Counters, DONE, REFUSED, Record, UNKNOWN},
    script::SentRequest,
    show::shell_word,
};

/// Maximum number of fault kinds per line of a brief report.
const KINDS_IN_A_LINE: usize = 7;

/// The verdict on a run.
#[derive(Clone, Copy, PartialEq, Eq, Debug, serde::Serialize, strum::IntoStaticStr)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum Verdict {
    /// Nothing was violated.
    Passed,
    /// The linearizability checker exhausted its budget, so the run neither passed nor failed.
    Undecided,
    /// At least one invariant was violated.
    Failed,
}

/// The report of a run.
#[derive(Clone, Debug)]
pub struct Report {
    /// The knobs.
    pub knobs: Knobs,
    /// The faults and requests.
    pub plan: Plan,
    /// The bug that was planted.
    pub bug: Option<Bug>,
    /// Returns the arguments of `run` that draw these knobs and this plan from their seed, if there are any.
    pub(crate) seed_arguments: fn(&Knobs, &Plan) -> Option<String>,
    /// The command that repeats the run, if it ran on real processes.
    pub chaos_command: Option<String>,
    /// Whether the run tested another store than MatrixKV.
    pub is_foreign: bool,
    /// The path of the plan file, if there is one.
    pub plan_file: Option<PathBuf>,
    /// The violations in the order in which they were found.
    pub violations: Vec<Violation>,
    /// Why the linearizability checker could not decide.
    pub undecided: Option<String>,
    /// The events that led to the first violation.
    pub story: Story,
    /// The clients' requests.
    pub asked: Vec<SentRequest>,
    /// The data for the HTML page, if the run was recorded.
    pub recorded: Option<Recorded>,
    /// The run's counters.
    pub counters: Counters,
    /// The hash of the trace, or `None` for a run on real processes.
    pub trace_hash: Option<u64>,
    /// The simulated duration of the run, or the elapsed time for a run on real processes.
    pub simulated: Duration,
    /// The wall-clock duration of the run.
    pub wall: Duration,
}

impl Verdict {
    /// Returns the word that represents this verdict in a run's summary line.
    pub fn headline(self) -> &'static str {
        match self {
            Verdict::Passed => "ok",
            Verdict::Undecided => "UNDECIDED",
            Verdict::Failed => "FAILED",
        }
    }
}

impl Report {
    /// Creates the report for a run that ended at `end`, from the violations, requests and counters in `record`.
    pub(crate) fn new(knobs: Knobs, plan: Plan, bug: Option<Bug>, record: &Record, end: Duration) -> Self {
        let (violations, story) = record.observer.finish();
        Report {
            knobs,
            plan,
            bug,
            seed_arguments: |_, _| None,
            chaos_command: None,
            is_foreign: false,
            plan_file: None,
            violations,
            undecided: record.undecided.get().cloned(),
            story,
            asked: record.take_sent_requests(),
            recorded: None,
            counters: record.counters(),
            trace_hash: None,
            simulated: end,
            wall: end,
        }
    }

    /// Returns the run's verdict.
    pub fn verdict(&self) -> Verdict {
        match (&self.violations[..], &self.undecided) {
            ([], None) => Verdict::Passed,
            ([], Some(_)) => Verdict::Undecided,
            _ => Verdict::Failed,
        }
    }

    /// Returns a one-line summary of the run.
    pub fn summary(&self) -> String {
        let (done, all) = self.counters.operations();
        let words = self.verdict().headline();
        let (seed, seconds) = (self.knobs.seed, self.simulated.as_secs_f64());
        let done = format!("seed {seed}: {words}; {done} of {all} operations done, {seconds:.1} s");
        match self.trace_hash {
            Some(hash) => format!("{done} simulated in {:.2} s, trace {hash:016x}", self.wall.as_secs_f64()),
            None => format!("{done} on real processes"),
        }
    }

    /// Saves the plan of a run that did not pass in `folder`, unless it already has a file or the seed alone reproduces
    /// it. Never overwrites the file of a different plan, because an earlier report may refer to it.
    pub fn keep_plan(&mut self, folder: &Path) {
        if self.verdict() == Verdict::Passed || !self.needs_plan_file() {
            return;
        }
        let text = self.plan_text(&format!("seed {}", self.knobs.seed));
        let is_free = |path: &PathBuf| !path.exists() || std::fs::read_to_string(path).ok() == text.clone().ok();
        let later = (2..).map(|number| format!("failed-{}-{number}.toml", self.knobs.seed));
        let mut paths = [self.plan_name()].into_iter().chain(later).map(|name| folder.join(name));
        let path = paths.find(is_free).expect("the names never end");
        let written = text.and_then(|text| std::fs::write(&path, text).map_err(|error| error.to_string()));
        match written {
            Ok(()) => self.plan_file = Some(path),
            // Without a file, the report prints the plan inline.
            Err(why) => eprintln!("cannot write {}: {why}", path.display()),
        }
    }

    fn plan_name(&self) -> String {
        format!("failed-{}.toml", self.knobs.seed)
    }

    /// Returns the text of a plan file that repeats this run. Its description is `origin` and the first violation.
    pub fn plan_text(&self, origin: &str) -> Result<String, String> {
        let why = self.violations.first().map_or("undecided".to_owned(), Violation::to_string);
        let about = Some(format!("{origin}: {why}"));
        let breaks = self.violations.first().map(|violation| violation.invariant);
        PlanFile { about, breaks, bug: self.bug, knobs: self.knobs.clone(), plan: self.plan.clone() }.text()
    }

    /// Returns whether the run can be repeated only after its plan has been saved.
    fn needs_plan_file(&self) -> bool {
        let is_drawn = || (self.seed_arguments)(&self.knobs, &self.plan).is_some();
        self.plan_file.is_none() && self.chaos_command.is_none() && !is_drawn()
    }

    /// Returns the command that repeats this run. If the seed alone is not enough, it refers to a plan file, which may
    /// not have been saved yet.
    pub fn again(&self) -> String {
        if let Some(command) = &self.chaos_command {
            return command.clone();
        }
        let path = self.plan_file.clone().unwrap_or_else(|| self.plan_name().into());
        let plan = format!("--plan {}", shell_word(&path.to_string_lossy()));
        command_line(&format!("run {}", (self.seed_arguments)(&self.knobs, &self.plan).unwrap_or(plan)), self.bug)
    }

    /// Writes the instructions for repeating the run. They come last, so that the user can copy an unsaved plan from
    /// here to the end of the output.
    fn write_again(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.needs_plan_file() {
            return write!(f, "again: {}", self.again());
        }
        match self.plan_text(&format!("seed {}", self.knobs.seed)) {
            _ if self.verdict() == Verdict::Passed => write!(f, "again: no profile draws this plan from its seed"),
            Ok(text) => {
                writeln!(f, "again: save the lines below as {} and run", self.plan_name())?;
                write!(f, "  {}\n\n{text}", self.again())
            }
            Err(why) => write!(f, "again: the plan cannot be saved: {why}"),
        }
    }

    /// Returns a summary of about ten lines if the run passed, and the full report otherwise.
    pub fn brief(&self) -> impl fmt::Display {
        fmt::from_fn(move |f| if self.verdict() == Verdict::Passed { self.write_brief(f) } else { write!(f, "{self}") })
    }

    fn write_brief(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.write_head(f)?;
        let Report { knobs, counters, .. } = self;
        let late = |name: &str| self.plan.faults_after_healing().filter(|timed| timed.fault.name() == name).count();
        let counted = |count: &dyn Fn(&str) -> u64| {
            let kinds = Fault::kinds().into_iter().map(|kind| (kind.name, count(kind.name)));
            let kinds: Vec<_> = kinds.filter(|(_, n)| *n > 0).map(|(name, n)| format!("{name} {n}")).collect();
            let lines: Vec<_> = kinds.chunks(KINDS_IN_A_LINE).map(|line| line.join(", ")).collect();
            if lines.is_empty() { "none".into() } else { lines.join(",\n           ") }
        };
        let [done, refused, unknown] = [DONE, REFUSED, UNKNOWN].map(|name| counters.get(name));
        writeln!(f, "  cluster  {} nodes, {} clients, {} keys", knobs.nodes, knobs.clients, knobs.keys)?;
        writeln!(f, "  requests {done} done, {refused} refused, {unknown} unknown")?;
        writeln!(f, "  faults   {}", counted(&|name| counters.faults(name)))?;
        if let Some(fault) = knobs.lasting_fault.filter(|_| counters.faults("lasting") > 0) {
            writeln!(f, "  lasting  {fault}")?;
        } else if counters.skips("lasting") > 0 {
            writeln!(f, "  lasting  skipped, since the faults before have taken a replica or a member away")?;
        }
        writeln!(f, "  skipped  {}", counted(&|name| counters.skips(name) + late(name) as u64))?;
        // Omit the reasons for a simulated seed, which draws many faults that the user did not request.
        if self.plan_file.is_some() || self.trace_hash.is_none() {
            counters.skip_reasons().iter().try_for_each(|line| writeln!(f, "           {line}"))?;
        }
        writeln!(f, "--verbose adds the knobs, the plan and all counters")?;
        self.write_again(f)
    }

    fn write_head(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.summary())?;
        self.plan.warnings().try_for_each(|warning| writeln!(f, "{warning}"))
    }

    fn write_failure(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some((first, others)) = self.violations.split_first() else { return Ok(()) };
        writeln!(f, "{first}")?;
        if let Some(status) = &self.story.status {
            writeln!(f, "\n{status}")?;
        }
        let about = if self.story.about.is_empty() { String::new() } else { format!(" ({})", self.story.about) };
        writeln!(f, "\nwhat led to it{about}:")?;
        for Line { at, text, left_out } in &self.story.lines {
            if *left_out > 0 {
                writeln!(f, "             ... {left_out} more")?;
            }
            writeln!(f, "  {:>9.3} s  {text}", at.as_secs_f64())?;
        }
        let mut kinds: BTreeMap<Invariant, Vec<&Violation>> = BTreeMap::new();
        others.iter().for_each(|violation| kinds.entry(violation.invariant).or_default().push(violation));
        if !kinds.is_empty() {
            writeln!(f, "\nwhat else was violated:")?;
        }
        for violations in kinds.values() {
            let more = violations.len() - 1;
            let more = if more == 0 { String::new() } else { format!(" (and {more} more like this)") };
            writeln!(f, "  {}{more}", violations[0])?;
        }
        writeln!(f)
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.write_head(f)?;
        self.write_failure(f)?;
        self.counters.skip_reasons().iter().try_for_each(|line| writeln!(f, "{line}"))?;
        if let Some(why) = &self.undecided {
            writeln!(f, "linearizability [{}] is {why}", Invariant::Linearizable.letter())?;
        }
        // Most knobs only apply to MatrixKV.
        if !self.is_foreign {
            write!(f, "knobs:\n{}", self.knobs)?;
        }
        write!(f, "plan:\n{}\ncounters:\n{}", self.plan, self.counters)?;
        self.write_again(f)
    }
}

/// Returns the command that starts the simulator with `arguments`, and with `bug` planted. It uses cargo unless this is
/// an installed program.
#[allow(clippy::disallowed_methods, reason = "only a report depends on it")]
pub fn command_line(arguments: &str, bug: Option<Bug>) -> String {
    let program = if is_quick_build() {
        "cargo sim".into()
    } else if std::env::var_os("CARGO").is_some() || Path::new(".cargo/rustc.sh").exists() {
        release_simulator(bug.is_some())
    } else {
        "matrixkv-sim".into()
    };
    format!("{program} {arguments}{}", bug.map_or_default(|bug| format!(" --bug {}", bug.name())))
}

/// Returns the command that builds and starts an optimized simulator.
pub fn release_simulator(can_plant_bugs: bool) -> String {
    format!("cargo run --release -p matrixkv-sim{} --", if can_plant_bugs { " --features planted" } else { "" })
}

/// Returns whether this program was started by the `cargo sim` alias of .cargo/config.toml, which builds with little
/// optimization.
pub fn is_quick_build() -> bool {
    std::env::var_os("MATRIXKV_SIM_ALIAS").is_some_and(|value| value == "1")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{fault::Kill, plan::Length, run::Options, search::run, target::Target};

    fn failed(options: Options) -> Report {
        let mut report = run(options);
        report.violations.push(Violation::new(Invariant::Stopped, Duration::from_secs(3), "node1 stopped".into()));
        report
    }

    #[test]
    fn a_seed_is_run_again_by_its_number() {
        let report = failed(Options::of_seed(3, Length::of_flag(Some(5))));
        let shown = report.to_string();
        assert!(shown.ends_with("again: cargo run --release -p matrixkv-sim -- run --seed 3 --seconds 5"), "{shown}");
    }

    #[test]
    fn a_plan_by_hand_is_printed_whole_or_kept_as_a_file() {
        let down = Duration::from_secs(1);
        let plan = Plan::empty(Duration::from_secs(5)).with(down, Kill { node: Target::Node(1), down });
        let mut report = failed(Options::of_plan(Knobs::draw(3), plan));
        let shown = report.to_string();
        let (_, again) =
            shown.split_once("again: save the lines below as failed-3.toml and run\n").expect("it is last");
        let (command, text) = again.split_once("\n\n").expect("an empty line is between");
        assert_eq!(command, "  cargo run --release -p matrixkv-sim -- run --plan failed-3.toml");
        let file = PlanFile::parse(text).expect("what is printed can be run");
        assert_eq!((&file.knobs, &file.plan, file.breaks), (&report.knobs, &report.plan, Some(Invariant::Stopped)));

        let directory = tempfile::tempdir().unwrap();
        let folder = directory.path();
        report.keep_plan(folder);
        let path = folder.join("failed-3.toml");
        assert!(report.to_string().ends_with(&format!("run --plan {}", path.display())), "{report}");

        // The same plan reuses its file, and a different plan with the same seed gets a new one. Paths are quoted for
        // the shell.
        let mut kept = |plan: Plan, folder: &Path| {
            (report.plan, report.plan_file) = (plan, None);
            report.keep_plan(folder);
            report.again()
        };
        let other = Plan::empty(Duration::from_secs(6));
        assert!(kept(file.plan.clone(), folder).ends_with("/failed-3.toml"));
        assert!(kept(other.clone(), folder).ends_with("/failed-3-2.toml"));
        std::fs::create_dir(folder.join("a b")).unwrap();
        assert!(kept(other, &folder.join("a b")).ends_with("/a b/failed-3.toml'"));
        assert_eq!(PlanFile::read(&path), Ok(file));
    }
}
