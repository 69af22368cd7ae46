//! Reads a history in whichever of the known formats it is.

use std::{
    fs::File,
    io::{self, BufWriter, Write},
    path::{Path, PathBuf},
};

use super::{
    edn,
    record::{Record, Spelling},
};
use crate::{
    history::{Event, HistoryError, Operation, operations},
    source::{Source, Syntax, files},
};

/// The supported file formats. The format is detected from the beginning of the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::Display)]
pub enum Format {
    /// Our own `history.jsonl`, or other JSON.
    #[strum(to_string = "history.jsonl")]
    JsonLines,
    /// Jepsen's `history.txt` or `jepsen.log`.
    #[strum(to_string = "Jepsen register log")]
    Jepsen,
    /// A map with get, put and append.
    #[strum(to_string = "kv map history")]
    KvMap,
    /// Jepsen's `history.edn`.
    #[strum(to_string = "Jepsen history.edn")]
    Edn,
}

/// A parsed history of registers, with at least one client operation.
#[derive(Clone, Debug)]
pub struct History {
    /// The format.
    pub format: Format,
    /// Every record in the file, including those of a nemesis.
    pub records: Vec<Record>,
    /// The clients' requests and results.
    pub events: Vec<Event>,
    /// The same requests, each paired with its response.
    pub operations: Vec<Operation>,
}

impl History {
    /// Reads the file at `path`, or standard input if `path` is `-`.
    pub fn open(path: &Path) -> Result<Self, HistoryError> {
        Self::parse(&read_text(path)?)
    }

    /// Reads `text`. Comments may come first.
    pub fn parse(text: &str) -> Result<Self, HistoryError> {
        Self::read(text.into(), |_| true)
    }

    /// Reads `source`. Of the extra fields of a record, it keeps those for which `is_kept` returns true.
    pub(crate) fn read(source: Source, is_kept: fn(&str) -> bool) -> Result<Self, HistoryError> {
        let (syntax, lines) = edn::read(source, is_kept)?;
        let format = match syntax {
            Syntax::JsonLines | Syntax::JsonArray => Format::JsonLines,
            Syntax::Text | Syntax::Log => Format::Jepsen,
            Syntax::KvMap => Format::KvMap,
            Syntax::Edn => Format::Edn,
        };
        let (places, records): (Vec<_>, Vec<_>) = lines.into_iter().unzip();
        let spelling = Spelling::of(&records);
        let mut events = Vec::<Event>::with_capacity(records.len());
        let mut lines = Vec::with_capacity(records.len());
        for (line, record) in places.into_iter().zip(&records) {
            let before = events.last().map_or(0, |event| event.time);
            if let Some(event) = record.event(before, &spelling).map_err(|why| HistoryError::at(line, why))? {
                events.push(event);
                lines.push(line);
            }
        }
        match operations(&events) {
            Err(HistoryError::Line { line, why }) => Err(HistoryError::at(lines[line - 1], why)),
            Ok(operations) if operations.is_empty() => Err(HistoryError::Empty),
            operations => Ok(Self { format, records, events, operations: operations? }),
        }
    }
}

/// Reads the text of the file at `path`, or of standard input if `path` is `-`. The file may be gzipped, and `path` may
/// also be the directory of a Jepsen run.
pub fn read_text(path: &Path) -> Result<String, HistoryError> {
    Ok(files::read(path)?)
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

/// Like [`write_file`], but takes events instead of records.
pub fn write_events(path: &Path, history: &[Event]) -> io::Result<()> {
    let records: Vec<Record> = history.iter().map(Record::from).collect();
    write_file(path, &records).map(drop)
}
