//! The subcommands for history files: `check` checks them, and `convert` writes them in another format.

use std::{
    path::{Path, PathBuf},
    process::ExitCode,
    time::{Duration, Instant},
};

use clap::{
    Args,
    builder::{PossibleValuesParser, TypedValueParser},
};
use matrixkv_checker::{
    judge::{self, Model, Options, Report, Status, name},
    junit,
    linear::{History, read_text, write_file},
    text::{printable, replace_controls},
    transactions::Consistency,
};
use matrixkv_sim::{replay, run};

/// The precedence of exit statuses when several files are checked.
const WORST_FIRST: [Status; 3] = [Status::Violation, Status::Unreadable, Status::Undecided];

#[derive(Args)]
#[command(
    after_help = "Exit status: 0 valid, 1 violation, 2 bad input, unclear workload or wrong usage, 3 undecided. \
                        With several files, 1 takes precedence over 2, and 2 over 3."
)]
pub struct Check {
    /// The histories, or folders of Jepsen's or Maelstrom's store; - is standard input
    #[arg(required = true, value_name = "FILE")]
    files: Vec<PathBuf>,
    /// The workload; without this option it is recognised
    #[arg(long, value_parser = PossibleValuesParser::new(Model::names()).try_map(|name| name.parse::<Model>()))]
    model: Option<Model>,
    /// The first value of each register or counter, as EDN; for a multi-register also a map such as '{:x 0 :y 1}'
    #[arg(long, value_name = "VALUE", allow_negative_numbers = true)]
    initial: Option<String>,
    /// The guarantee of rw-register and list-append transactions [default: strict-serializable]
    #[arg(
        long,
        value_name = "MODEL",
        value_parser = PossibleValuesParser::new(Consistency::names()).try_map(|name| name.parse::<Consistency>())
    )]
    consistency: Option<Consistency>,
    /// Pass a history of any model only if one order of its operations explains it; undecided if that is unknown
    #[arg(long)]
    linearizable: bool,
    /// The money in a bank [default: the total of the first read]
    #[arg(long, value_name = "AMOUNT", allow_negative_numbers = true)]
    total_amount: Option<i64>,
    /// Let the accounts of a bank be overdrawn
    #[arg(long)]
    allow_negative_balances: bool,
    /// Order the events by their times instead of their lines, for joined logs of clients that share a clock
    #[arg(long)]
    sort_by_time: bool,
    /// Print a JSON object for each file, one per line
    #[arg(long)]
    json: bool,
    /// Write the verdicts here as JUnit XML, for CI
    #[arg(long, value_name = "FILE")]
    junit: Option<PathBuf>,
    /// Draw the history as an HTML page, with any violation at the top
    #[arg(long, value_name = "PAGE")]
    html: Option<PathBuf>,
    /// Draw the violation, if any, as a small SVG picture
    #[arg(long, value_name = "PICTURE")]
    svg: Option<PathBuf>,
    /// Time limit per file, after which the file is reported as undecided
    #[arg(long, value_name = "SECONDS")]
    time_limit: Option<u64>,
}

#[derive(Args)]
pub struct Convert {
    /// The history, in any format that `check` reads; - is standard input
    from: PathBuf,
    /// The output: Jepsen's EDN (one file per key) if the name ends in .edn, otherwise the format of history.jsonl
    to: PathBuf,
}

impl Check {
    fn options(&self) -> Options {
        let mut options = Options::default();
        options.model = self.model;
        options.initial = self.initial.clone();
        options.consistency = self.consistency;
        options.linearizable = self.linearizable;
        options.total_amount = self.total_amount;
        options.allow_negative_balances = self.allow_negative_balances;
        options.time_limit = self.time_limit.map(Duration::from_secs);
        options.sort_by_time = self.sort_by_time;
        options
    }
}

pub fn check(arguments: &Check) -> ExitCode {
    // Keep a directory without a history in the list, so that it is reported like an unreadable file.
    let files = arguments.files.iter().flat_map(|path| judge::find(path).unwrap_or_else(|_| vec![path.clone()]));
    let files: Vec<PathBuf> = files.collect();
    if (arguments.html.is_some() || arguments.svg.is_some()) && files.len() > 1 {
        eprintln!("--html and --svg draw one history, and {} are given", files.len());
        return ExitCode::from(Status::Unreadable as u8);
    }
    let (mut statuses, cases): (Vec<_>, Vec<_>) = files.iter().map(|file| check_file(file, arguments)).unzip();
    if !write(&arguments.junit, Some(junit::xml(&cases))) {
        statuses.push(Status::Unreadable);
    }
    let worst = WORST_FIRST.into_iter().find(|status| statuses.contains(status));
    ExitCode::from(worst.unwrap_or(Status::Valid) as u8)
}

fn check_file(file: &Path, arguments: &Check) -> (Status, junit::Case) {
    let (name, began) = (name(file), Instant::now());
    let mut report = judge::check_file(file, &arguments.options());
    let status = report.status;
    // Write the files before printing, because printing to a closed pipe terminates the process.
    let page = (arguments.html.is_some() && status != Status::Unreadable).then(|| page(&name, &mut report));
    let is_written = write(&arguments.svg, report.card.take()) && write(&arguments.html, page);
    match status {
        _ if arguments.json => println!("{}", printable_json(&report.json)),
        Status::Unreadable => eprintln!("{}", report.text),
        _ => println!("{}", report.text),
    }
    let failure = (status != Status::Valid).then_some(report.text);
    let case = junit::Case { name, seconds: began.elapsed().as_secs_f64(), failure };
    (if is_written { status } else { Status::Unreadable }, case)
}

/// Serializes `json` with DEL and the C1 controls escaped. JSON allows them unescaped, but a terminal interprets them.
fn printable_json(json: &serde_json::Value) -> String {
    replace_controls(&json.to_string(), |control| format!("\\u{:04x}", u32::from(control)))
}

/// Renders the HTML page for a checked history. A register history is drawn in full on a time axis.
fn page(name: &str, report: &mut Report) -> String {
    let Some((events, verdict)) = report.registers.take() else { return report.page() };
    replay::page_of_history(name, events, &verdict, format!("matrixkv-sim check {name}"))
}

/// Writes a file if it was requested and there is content for it. On an error, prints it and returns false.
fn write(path: &Option<PathBuf>, content: Option<String>) -> bool {
    let Some((path, content)) = path.as_ref().zip(content) else { return true };
    let name = printable(&path.display().to_string());
    std::fs::write(path, content).inspect_err(|error| eprintln!("{name}: {error}")).is_ok()
}

pub fn convert(options: &Convert) -> Result<bool, String> {
    let Convert { from, to } = options;
    let at = |error| format!("{}: {error}", name(from));
    let text = read_text(from).map_err(at)?;
    match judge::model_of(&text) {
        Ok(Model::Register | Model::CasRegister) | Err(_) => {}
        Ok(Model::RwRegister | Model::ListAppend | Model::MultiRegister) => {
            return Err(format!("{}: transactions cannot be converted, only registers", name(from)));
        }
        Ok(model) => return Err(format!("{}: a {model} cannot be converted, only registers", name(from))),
    }
    if let Some(warning) = judge::warning_of_joined_logs(&text) {
        eprintln!("{}: {warning}. Check the original, since a conversion raises times that go back", name(from));
    }
    let history = History::parse(&text).map_err(at)?;
    let files = write_file(to, &history.records).map_err(|error| format!("{}: {error}", to.display()))?;
    let files = match &files[..] {
        [first, .., last] => format!("{} files, {} to {}", files.len(), first.display(), last.display()),
        files => files.iter().map(|file| file.display().to_string()).collect(),
    };
    println!("{} events of {} ({}) in {files}", history.records.len(), name(from), history.format);
    Ok(true)
}

/// Marks a passing run of a plan file as undecided if some function never succeeded, as `check` would for its history.
/// A seed only gets a warning: its faults may leave no time for a success, and it must serve reads and writes at the
/// end anyway. A sweep applies this check to its totals.
pub fn require_successes(report: &mut run::Report) {
    let Some(why) = report.counters.never_worked().filter(|_| report.verdict() == run::Verdict::Passed) else { return };
    if report.plan_file.is_some() {
        report.undecided = Some(format!("undecided: {why}, so the run shows too little"));
    } else {
        eprintln!("warning: {why}, so this run shows little");
    }
}
