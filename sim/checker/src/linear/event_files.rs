//! Reads and writes history files as plain lists of events, for programs that record or check their own histories.

use std::{
    io::{self, BufRead, Write},
    path::Path,
};

use super::{Budget, Format, History, Verdict, check};
use crate::history::{Event, HistoryError};

/// Writes `history.jsonl`, one event after the other.
#[derive(Debug)]
pub struct HistoryWriter<W: Write> {
    out: W,
}

impl<W: Write> HistoryWriter<W> {
    /// Creates a writer. `out` should be buffered.
    pub fn new(out: W) -> Self {
        Self { out }
    }

    /// Appends `event` as one line.
    pub fn write(&mut self, event: &Event) -> io::Result<()> {
        serde_json::to_writer(&mut self.out, event)?;
        self.out.write_all(b"\n")
    }

    /// Flushes the output, and returns it.
    pub fn finish(mut self) -> io::Result<W> {
        self.out.flush()?;
        Ok(self.out)
    }
}

/// Reads the events of a history in any supported format.
pub fn read(input: impl BufRead) -> Result<Vec<Event>, HistoryError> {
    Ok(events_of(History::parse(&io::read_to_string(input)?))?.1)
}

/// Reads the events of the history at `path`.
pub fn read_events(path: &Path) -> Result<Vec<Event>, HistoryError> {
    Ok(read_file(path)?.1)
}

/// Reads the history at `path`, and returns its format and events. A file without operations is treated as an empty
/// `history.jsonl`.
pub fn read_file(path: &Path) -> Result<(Format, Vec<Event>), HistoryError> {
    events_of(History::open(path))
}

/// Reads the history at `path`, and checks it with the default budget.
pub fn check_file(path: &Path) -> Result<(Format, Vec<Event>, Verdict), HistoryError> {
    let (format, events) = read_file(path)?;
    let verdict = check(&events, Budget::default());
    Ok((format, events, verdict))
}

fn events_of(history: Result<History, HistoryError>) -> Result<(Format, Vec<Event>), HistoryError> {
    match history {
        Err(HistoryError::Empty) => Ok((Format::JsonLines, Vec::new())),
        history => history.map(|history| (history.format, history.events)),
    }
}
