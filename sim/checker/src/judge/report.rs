//! The verdict on one history, as terminal text, as JSON and as a picture.

use serde_json::{Map, Value as Json, json};

use super::{model::Model, survey::Survey};
use crate::{edn::counted, history::Event, linear::Verdict, text::printable};

/// The kinds of verdicts, each with the exit status of `matrixkv-sim check`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Status {
    /// The model allows the history.
    Valid = 0,
    /// The model forbids the history.
    Violation = 1,
    /// The file is not a history, or its workload is unclear. Nothing was checked.
    Unreadable = 2,
    /// The budget ran out, or the history contains too little evidence. This is not a pass.
    Undecided = 3,
}

/// The verdict on one history.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Report {
    /// The kind of verdict.
    pub status: Status,
    /// The report as text for a terminal.
    pub text: String,
    /// The object that `--json` prints.
    pub json: Json,
    /// The picture of a violation, as SVG.
    pub card: Option<String>,
    /// The events and the verdict, if the history is one of registers.
    pub registers: Option<(Vec<Event>, Verdict)>,
}

/// A model's verdict, before the counts are added.
pub(super) struct Draft {
    pub status: Status,
    pub text: String,
    pub json: Json,
    pub card: Option<String>,
    pub registers: Option<(Vec<Event>, Verdict)>,
    pub notes: Vec<String>,
    /// The operations that this particular model ignored.
    pub left_out: Vec<LeftOut>,
    /// Describes a function that never succeeded, in cases that only the model can detect.
    pub never_worked: Option<String>,
}

/// A count of ignored operations, its JSON field name, and its description in the singular and the plural.
pub(super) type LeftOut = (usize, &'static str, [&'static str; 2]);

impl Report {
    /// Creates the report for a history that could not be checked.
    pub fn unreadable(name: &str, why: &str) -> Self {
        let json = json!({ "file": name, "verdict": "unreadable", "why": why });
        let text = printable(&format!("{name}: {why}"));
        Self { status: Status::Unreadable, text, json, card: None, registers: None }
    }

    /// Renders an HTML page with the card and the text.
    pub fn page(&self) -> String {
        let text = self.text.replace('&', "&amp;").replace('<', "&lt;");
        let card = self.card.as_deref().unwrap_or_default();
        format!("<!DOCTYPE html>\n<meta charset=\"utf-8\"><title>Verdict</title>\n{card}<pre>{text}</pre>\n")
    }
}

impl Draft {
    pub fn new(status: Status, text: String, json: Json) -> Self {
        Self {
            status,
            text,
            json,
            card: None,
            registers: None,
            notes: Vec::new(),
            left_out: Vec::new(),
            never_worked: None,
        }
    }

    /// Returns a reason if too few operations succeeded for the history to pass, even if its model allows it.
    fn shows_too_little(&self, survey: &Survey) -> Option<String> {
        if survey.tally.done == 0 {
            return Some("no operation succeeded, so the history shows nothing of the store".into());
        }
        let why = survey.successes.never_worked().or(self.never_worked.clone())?;
        (self.status == Status::Valid).then(|| format!("{why}, so the history shows too little of the store"))
    }

    pub fn finish(mut self, name: &str, model: Model, survey: &Survey) -> Report {
        let tally = &survey.tally;
        if let Some(why) = self.shows_too_little(survey) {
            (self.status, self.text, self.registers) = (Status::Undecided, format!("undecided: {why}"), None);
            self.json = json!({ "file": name, "format": self.json["format"], "verdict": "undecided", "why": why });
        }
        if let Some(line) = survey.unfinished_line {
            self.notes.push(format!("Line {line} has no line end, so the file may have been cut off there"));
        }
        let mut left_out = vec![(tally.failed, "failed", ["that failed"; 2])];
        if !matches!(model, Model::RwRegister | Model::ListAppend) {
            left_out.push((
                tally.unanswered_reads,
                "unanswered-reads",
                ["read without an answer", "reads without an answer"],
            ));
        }
        left_out.extend(self.left_out);
        let judged = tally.operations.saturating_sub(left_out.iter().map(|(count, ..)| count).sum());
        left_out.push((tally.nemesis_events, "nemesis-events", ["event of a nemesis", "events of a nemesis"]));
        left_out.push((tally.other_lines, "other-lines", ["line that is no event", "lines that are no events"]));
        let counts: Map<_, _> = left_out.iter().map(|(count, field, _)| (field.to_string(), json!(count))).collect();
        self.json["model"] = model.name().into();
        self.json["judged"] = judged.into();
        self.json["left-out"] = counts.into();
        self.json["notes"] = self.notes.clone().into();
        let mut text = format!("{} ({}): {}\n", printable(name), survey.syntax, self.text);
        text += &format!(
            "  Judged {judged} of {} as {model}{}",
            counted(tally.operations, "operation"),
            in_words(&left_out)
        );
        self.notes.iter().for_each(|note| text += &format!("\n  {}", printable(note)));
        let text = text.split('\n').map(printable).collect::<Vec<_>>().join("\n");
        Report { status: self.status, text, json: self.json, card: self.card, registers: self.registers }
    }
}

fn in_words(left_out: &[LeftOut]) -> String {
    let parts = left_out
        .iter()
        .filter(|(count, ..)| *count > 0)
        .map(|(count, _, words)| format!("{count} {}", words[usize::from(*count > 1)]));
    let parts: Vec<String> = parts.collect();
    if parts.is_empty() { String::new() } else { format!("; left out: {}", parts.join(", ")) }
}
