//! Reads a history in whichever of the known formats it is.

use std::{
    fmt,
    fs::File,
    io::{self, BufWriter, Write},
    path::{Path, PathBuf},
};

use super::{
    edn, jepsen, kv_map,
    lines::{Broken, Lines, by_line},
    record::Record,
};
use crate::history::{Event, HistoryError, Operation, operations};

/// The formats. The first line of a file tells them apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// Our own `history.jsonl`.
    JsonLines,
    /// Jepsen's log of one register.
    Jepsen,
    /// A map with get, put and append.
    KvMap,
    /// Jepsen's `history.edn`.
    Edn,
}

impl fmt::Display for Format {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::JsonLines => "history.jsonl",
            Self::Jepsen => "Jepsen register log",
            Self::KvMap => "kv map history",
            Self::Edn => "Jepsen history.edn",
        })
    }
}

/// A history that was read, with at least one operation of a client.
#[derive(Clone, Debug)]
pub struct History {
    /// The format.
    pub format: Format,
    /// All of it.
    pub records: Vec<Record>,
    /// The clients' requests and results.
    pub events: Vec<Event>,
    /// The same, each question with its answer.
    pub operations: Vec<Operation>,
}

impl History {
    /// Reads the file at `path`, or standard input where that is `-`.
    pub fn open(path: &Path) -> Result<Self, HistoryError> {
        Self::parse(&read_text(path)?)
    }

    /// Reads `text`. Comments may come first.
    pub fn parse(text: &str) -> Result<Self, HistoryError> {
        let (skipped, text) = without_comments(text);
        let format = detect(text.lines().next().ok_or(HistoryError::Empty)?.trim_start())?;
        let lines = match format {
            Format::JsonLines => by_line(text, |line| serde_json::from_str(line).map_err(|error| error.to_string())),
            Format::Jepsen => jepsen::read(text),
            Format::KvMap => kv_map::read(text),
            Format::Edn => edn::read(text),
        };
        let at = |(line, why)| HistoryError::at(skipped + line, why);
        Self::new(format, lines.map_err(at)?).map_err(at)?.ok_or(HistoryError::Empty)
    }

    /// `None` without an operation.
    fn new(format: Format, lines: Lines) -> Result<Option<Self>, Broken> {
        let (mut events, mut places) = (Vec::<Event>::with_capacity(lines.len()), Vec::with_capacity(lines.len()));
        for (line, record) in &lines {
            let before = events.last().map_or(0, |event| event.time);
            if let Some(event) = record.event(before).map_err(|why| (*line, why))? {
                events.push(event);
                places.push(*line);
            }
        }
        let operations = match operations(&events) {
            Err(HistoryError::Line { line, why }) => return Err((places[line - 1], why)),
            operations => operations.expect("there is no other error in a list"),
        };
        let records = lines.into_iter().map(|(_, record)| record).collect();
        Ok((!operations.is_empty()).then_some(Self { format, records, events, operations }))
    }
}

/// The text of the file at `path`, or of standard input where that is `-`.
pub fn read_text(path: &Path) -> Result<String, HistoryError> {
    Ok(crate::text::read(path)?)
}

/// The text from its first event on, and the number of lines before that.
pub(crate) fn without_comments(text: &str) -> (usize, &str) {
    let skipped = text.lines().take_while(|line| is_comment(line)).count();
    let start = text.split_inclusive('\n').take(skipped).map(str::len).sum();
    (skipped, &text[start..])
}

/// Whether a line before the first event can be skipped. A `#` may begin an event as well: `#jepsen.history.Op{:index
/// 0`.
fn is_comment(line: &str) -> bool {
    let line = line.trim_start();
    let is_tag = |tag: &str| !tag.is_empty() && tag.chars().all(|c| c.is_alphanumeric() || "._-/".contains(c));
    let is_event = |rest: &str| rest.split_once('{').is_some_and(|(tag, _)| is_tag(tag.trim_end()));
    line.is_empty()
        || line.starts_with(';')
        || line.starts_with("//")
        || line.strip_prefix('#').is_some_and(|rest| !is_event(rest))
}

/// The format of a file whose first event begins with the line `first`.
fn detect(first: &str) -> Result<Format, HistoryError> {
    match first {
        _ if first.starts_with(kv_map::MARK) && first.contains(", :key \"") => Ok(Format::KvMap),
        _ if edn::is_edn(first) => Ok(Format::Edn),
        _ if first.starts_with('{') => Ok(Format::JsonLines),
        _ if first.contains(jepsen::MARK) => Ok(Format::Jepsen),
        _ => Err(HistoryError::Format),
    }
}

/// Writes a history: as Jepsen's EDN with a file for each key if `path` ends in `.edn`, otherwise as `history.jsonl`.
/// Returns the files.
pub fn write_file(path: &Path, records: &[Record]) -> io::Result<Vec<PathBuf>> {
    if path.extension().is_some_and(|extension| extension == "edn") {
        return edn::write_files(path, records);
    }
    let mut out = BufWriter::new(File::create(path)?);
    for record in records {
        serde_json::to_writer(&mut out, record)?;
        out.write_all(b"\n")?;
    }
    out.flush()?;
    Ok(vec![path.to_owned()])
}

/// As [`write_file`], of events.
pub fn write_events(path: &Path, history: &[Event]) -> io::Result<()> {
    let records: Vec<Record> = history.iter().map(Record::from).collect();
    write_file(path, &records).map(drop)
}
