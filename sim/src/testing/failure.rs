//! Builds the report of a user's failed test, and writes its plan, log and page.

use std::{
    fmt::{self, Write as _},
    path::{Path, PathBuf},
};

use super::origin::{Origin, command};
use crate::{
    plan_file::PlanFile,
    record::{Activity, replace_quoted},
    replay::{self, Excerpt, Line, Source},
    run::Report,
};

/// Maximum number of characters that a report prints of a key or value, and (below) of a response or note. The log and
/// the page have the full text.
const VALUE_CHARS_MAX: usize = 1000;
const TEXT_CHARS_MAX: usize = 4000;

/// A request and its response are printed on one line if together they are no longer than this.
const ONE_LINE_MAX: usize = 100;

/// Indentation that aligns with the text column of the report.
const INDENT: &str = "               ";

/// A failed run, with its faults shrunk unless it is a replay. It prints as a report that includes the command to
/// replay it.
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
    /// Returns the lowest seed that fails.
    pub fn seed(&self) -> u64 {
        self.0.seed
    }

    /// Returns the panic message with its source location, or another reason for the failure.
    pub fn message(&self) -> &str {
        &self.0.message
    }

    /// Returns descriptions of the drawn or planned faults that remain after shrinking.
    pub fn faults(&self) -> &[String] {
        &self.0.faults
    }

    /// Returns the path of the plan file with those faults, if it could be written.
    pub fn plan(&self) -> Option<&Path> {
        self.0.plan.as_deref()
    }

    /// Returns the path of the run's HTML page, if it could be written.
    pub fn page(&self) -> Option<&Path> {
        self.0.page.as_deref()
    }

    /// Builds the failure for `report`, a run of `seed`, and writes its files. `drawn` is the number of faults before
    /// shrinking, or `None` if the run was not shrunk.
    pub(super) fn save(seed: u64, drawn: Option<usize>, report: &Report, origin: &Origin<'_>) -> Self {
        let (title, name) = (origin.title(seed), origin.file_name(seed, drawn.is_some()));
        let violation = &report.violations[0];
        let mut text = String::new();
        let mut line = |line: String| writeln!(text, "{}", line.trim_end()).expect("a string grows");
        line(format!("{title} fails at {:.3} s: {}", violation.at.as_secs_f64(), violation.message));
        let left = report.plan.faults.len();
        line(match drawn {
            Some(drawn) => format!("\n{left} of its {drawn} planned faults are left. The run had:"),
            None => format!("\nThe run is not shrunk, so {left} of its {left} planned faults are left. It had:"),
        });
        let story = report.recorded.as_ref().map(|recorded| (&recorded.program, replay::excerpt(report, recorded)));
        if let Some((program, excerpt)) = &story {
            line(chosen_lines(program, excerpt));
        }

        let mut again = origin.again(seed);
        line(format!("\nagain:   {again}"));
        let plan = match origin.whole_plan() {
            Some(path) => Ok(PathBuf::from(path)),
            None => {
                let about = Some(format!("{}{title}: {}", drawn.map_or("", |_| "left of "), violation.message));
                let (knobs, plan) = (report.knobs.clone(), report.plan.clone());
                let file = PlanFile { about, bug: None, breaks: None, knobs, plan };
                file.text().and_then(|text| write(&format!("{name}.toml"), &text))
            }
        };
        let shown = |file: &Result<PathBuf, String>| match file {
            Ok(path) => path.display().to_string(),
            Err(why) => why.clone(),
        };
        match (&plan, drawn) {
            (Ok(path), Some(_)) => {
                again = command(None, Some(path));
                line(format!("shrunk:  {again}"));
            }
            _ if origin.whole_plan().is_some() => {}
            _ => line(format!("plan:    {}", shown(&plan))),
        }
        let mut page = Err("the run was not recorded".to_owned());
        if let Some((program, excerpt)) = &story {
            line(format!("log:     {}", shown(&write(&format!("{name}.log"), &all_lines(program, excerpt)))));
            let title = if drawn.is_some() { format!("{title}, shrunk") } else { title };
            page = write(&format!("{name}.html"), &replay::titled_page(report, title, again));
        }
        line(format!("page:    {}", shown(&page)));

        let faults = report.plan.faults.iter().map(ToString::to_string).collect();
        let message = violation.message.clone();
        TestFailure(Box::new(Details { seed, message, faults, plan: plan.ok(), page: page.ok(), text }))
    }
}

/// Formats the time, machine and text of a line. For a request, also returns the formatted response.
fn in_words(program: &Activity, line: &Line<'_>) -> (String, Option<String>) {
    let machine = line.machine.map_or("", |machine| program.machines[machine].as_str());
    let (label, reply) = match line.source {
        Source::Request(place) => (format!("{machine}:"), Some(program.exchanges[place].reply())),
        Source::Note => (format!("{machine} notes:"), None),
        Source::Event => (format!("{machine} watches:"), None),
        Source::Fault => ("fault".into(), None),
    };
    (format!("{:>9.3} s  {label} {}", line.at.as_secs_f64(), line.text), reply)
}

/// Formats the selected lines, which the report shows between the failure message and the replay commands.
fn chosen_lines(program: &Activity, excerpt: &Excerpt<'_>) -> String {
    let short_values = |text: &str| replace_quoted(text, |value| shortened(value, VALUE_CHARS_MAX));
    let mut text = String::new();
    let mut left_out = program.forgotten;
    for (place, line) in excerpt.lines.iter().enumerate() {
        let is_focus = excerpt.focus.as_ref().is_some_and(|(focus, _)| *focus == place);
        if !line.is_chosen && !is_focus {
            left_out += 1;
            continue;
        }
        if left_out > 0 {
            text += &format!("{INDENT}... {} more\n", std::mem::take(&mut left_out));
        }
        text += if is_focus { "> " } else { "  " };
        text += &match in_words(program, line) {
            (words, None) => shortened(&words, TEXT_CHARS_MAX),
            (request, Some(reply)) if request.len() + reply.len() <= ONE_LINE_MAX => format!("{request} -> {reply}"),
            (request, Some(reply)) => {
                format!("{}\n{INDENT}-> {}", short_values(&request), shortened(&short_values(&reply), TEXT_CHARS_MAX))
            }
        };
        text += "\n";
    }
    if left_out > 0 {
        text += &format!("{INDENT}... {left_out} more\n");
    }
    if let Some((_, reason)) = &excerpt.focus {
        text += &format!("\nLook first at the line with `>`: {reason}.");
    }
    text
}

/// Formats the log file. Each request shares one line with its response, to suit `grep`.
fn all_lines(program: &Activity, excerpt: &Excerpt<'_>) -> String {
    let mut text = String::new();
    if program.forgotten > 0 {
        text += &format!("{} earlier requests and notes were too many to keep\n", program.forgotten);
    }
    for line in &excerpt.lines {
        text += &match in_words(program, line) {
            (request, Some(reply)) => format!("{request} -> {reply}\n"),
            (words, None) => format!("{words}\n"),
        };
    }
    text
}

/// Removes the middle of `text` if it has more than `chars_max` characters.
fn shortened(text: &str, chars_max: usize) -> String {
    let letters: Vec<_> = text.chars().collect();
    if letters.len() <= chars_max {
        return text.into();
    }
    let half = chars_max / 2;
    let [start, end] = [&letters[..half], &letters[letters.len() - half..]].map(String::from_iter);
    format!("{start}[... {} more characters in the log]{end}", letters.len() - 2 * half)
}

/// Writes a file under the cargo target directory that contains the test binary, or else under the temporary directory.
fn write(name: &str, text: &str) -> Result<PathBuf, String> {
    let program = std::env::current_exe().unwrap_or_default();
    // The binary's path is `target/PROFILE/build/PACKAGE/HASH/out/PROGRAM`.
    let build = program.ancestors().nth(4).filter(|folder| folder.ends_with("build"));
    let target = build.and_then(|build| build.parent()?.parent());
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

/// Same as `Display`, so that `unwrap` prints the report.
impl fmt::Debug for TestFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl std::error::Error for TestFailure {}
