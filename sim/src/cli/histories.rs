//! Histories in files: `check` says whether they are linearizable, or strictly serializable if they have transactions.
//! `convert` writes them in another format.

use std::{
    path::{Path, PathBuf},
    process::ExitCode,
    time::{Duration, Instant},
};

use clap::Args;
use matrixkv_sim::{
    history::HistoryError,
    junit,
    linear::{Budget, History, Verdict, check_operations, read_text, verdict_json, write_file},
    replay, transactions,
};

/// Exit statuses of `check`; 0 is linearizable or strictly serializable. Of several files the first of these that is
/// true of one.
const VIOLATION: u8 = 1;
const BAD_INPUT: u8 = 2;
const UNDECIDED: u8 = 3;

#[derive(Args)]
#[command(
    after_help = "Exit status: 0 linearizable or strictly serializable, 1 violation, 2 bad input or usage, 3 undecided. \
                        With several files, 1 takes precedence over 2, and 2 over 3."
)]
pub struct Check {
    /// The histories; - is standard input
    #[arg(required = true, value_name = "FILE")]
    files: Vec<PathBuf>,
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

/// The result for one file.
struct Checked {
    status: u8,
    text: String,
    json: serde_json::Value,
    card: Option<String>,
    page: Option<String>,
}

impl Checked {
    fn unreadable(name: &str, error: HistoryError) -> Checked {
        Checked {
            status: BAD_INPUT,
            text: format!("{name}: {error}"),
            json: verdict_json(name, &Err(error)),
            card: None,
            page: None,
        }
    }
}

pub fn check(options: &Check) -> ExitCode {
    if (options.html.is_some() || options.svg.is_some()) && options.files.len() > 1 {
        eprintln!("--html and --svg draw one history, and {} are given", options.files.len());
        return BAD_INPUT.into();
    }
    let (mut statuses, cases): (Vec<_>, Vec<_>) = options.files.iter().map(|file| check_file(file, options)).unzip();
    if !write(&options.junit, Some(junit::xml(&cases))) {
        statuses.push(BAD_INPUT);
    }
    let worst = [VIOLATION, BAD_INPUT, UNDECIDED].into_iter().find(|status| statuses.contains(status));
    worst.map_or(ExitCode::SUCCESS, ExitCode::from)
}

fn check_file(file: &Path, options: &Check) -> (u8, junit::Case) {
    let (name, began) = (name(file), Instant::now());
    let checked = read_text(file).and_then(|text| match transactions::is_history(&text) {
        true => check_transactions(&name, &text),
        false => check_registers(&name, &text, options),
    });
    let Checked { status, text, json, card, page } = checked.unwrap_or_else(|error| Checked::unreadable(&name, error));
    match status {
        _ if options.json => println!("{json}"),
        BAD_INPUT => eprintln!("{text}"),
        _ => println!("{text}"),
    }
    let is_written = write(&options.svg, card) && write(&options.html, page);
    let case = junit::Case { name, seconds: began.elapsed().as_secs_f64(), failure: (status != 0).then_some(text) };
    (if is_written { status } else { BAD_INPUT }, case)
}

/// Writes a file, if it was asked for and has a content. False after an error, which is printed.
fn write(path: &Option<PathBuf>, content: Option<String>) -> bool {
    let Some((path, content)) = path.as_ref().zip(content) else { return true };
    std::fs::write(path, content).inspect_err(|error| eprintln!("{}: {error}", path.display())).is_ok()
}

fn check_transactions(name: &str, text: &str) -> Result<Checked, HistoryError> {
    let verdict = transactions::check(&transactions::History::parse(text)?);
    let (status, card) = match &verdict {
        transactions::Verdict::StrictlySerializable { .. } => (0, None),
        transactions::Verdict::Violation(violation) => (VIOLATION, Some(replay::card_of_transactions(violation))),
    };
    let body = card.clone().unwrap_or_else(|| verdict.to_string());
    let page = Some(format!("<!DOCTYPE html>\n<meta charset=\"utf-8\"><title>Transactions</title>\n{body}"));
    let text = format!("{name} (list-append transactions): {verdict}");
    Ok(Checked { status, text, json: transactions::verdict_json(name, &Ok(verdict)), card, page })
}

fn check_registers(name: &str, text: &str, options: &Check) -> Result<Checked, HistoryError> {
    let mut history = History::parse(text)?;
    let until = options.time_limit.map(|seconds| Instant::now() + Duration::from_secs(seconds));
    let verdict = check_operations(&history.operations, Budget { until, ..Budget::default() });
    let status = match verdict {
        Verdict::Linearizable { .. } => 0,
        Verdict::Violation { .. } => VIOLATION,
        Verdict::Undecided { .. } => UNDECIDED,
    };
    let page = options.html.is_some().then(|| {
        replay::page_of_history(
            name,
            std::mem::take(&mut history.events),
            &verdict,
            format!("matrixkv-sim check {name}"),
        )
    });
    let (text, card) = (format!("{name} ({}): {verdict}", history.format), replay::card(&verdict));
    Ok(Checked { status, text, json: verdict_json(name, &Ok((history, verdict))), card, page })
}

fn name(file: &Path) -> String {
    if file == Path::new("-") { "standard input".into() } else { file.display().to_string() }
}

pub fn convert(options: &Convert) -> Result<bool, String> {
    let Convert { from, to } = options;
    let at = |error| format!("{}: {error}", name(from));
    let text = read_text(from).map_err(at)?;
    if transactions::is_history(&text) {
        return Err(format!("{}: transactions cannot be converted: only Jepsen's format supports them", name(from)));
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
