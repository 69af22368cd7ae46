//! Parses events as Jepsen prints them: process, type, function, value and an optional error, as in `3 :ok :cas [1 2]`.
//!
//! `history.txt` contains only events, but an error may span several lines. In `jepsen.log`, events follow a logger's
//! name and are mixed with other messages.

use std::collections::BTreeMap;

use super::{
    cursor::{CUT_OFF, Cursor},
    syntax::Syntax,
};
use crate::{
    edn::{self, Edn, ParseError, excerpt},
    history::HistoryError,
};

/// The loggers that print events, in older and newer versions of Jepsen.
const LOGGERS: [&str; 2] = ["jepsen.util", "jepsen.print"];

/// The state of the parser for `history.txt` and `jepsen.log`.
#[derive(Default)]
pub struct Log {
    pub other_lines: usize,
    pub unfinished_line: Option<usize>,
    has_events: bool,
    /// Whether the last event had error text, which may continue on the next line.
    is_in_text: bool,
    is_maelstrom: bool,
    /// Whether Maelstrom has reached its final reads. Only `history.edn` marks them, so here they are inferred from a
    /// log message.
    is_final: bool,
}

impl Log {
    /// Returns the next event and its line.
    pub fn next_event<'t>(
        &mut self,
        cursor: &mut Cursor<'t>,
        syntax: Syntax,
    ) -> Result<Option<(usize, Edn<'t>)>, HistoryError> {
        loop {
            let place = cursor.line;
            let Some((line, has_end)) = cursor.next_line() else { return Ok(None) };
            let is_last = cursor.rest.trim_start().is_empty();
            self.unfinished_line = (!has_end).then_some(place + 1);
            let message = if syntax == Syntax::Log { message(line) } else { Some(line.trim_start()) };
            let is_stump = |message: &str| is_last && message.starts_with(|first: char| first.is_ascii_digit());
            match message {
                _ if line.trim().is_empty() => {}
                Some(message) if is_event(message) || is_stump(message) && !self.is_in_text => {
                    let event = self.event(message, has_end).map_err(|error| match error {
                        ParseError::CutOff if is_last => HistoryError::at(place, CUT_OFF),
                        ParseError::CutOff => HistoryError::at(place, format!("half an event: {}", excerpt(message))),
                        error => Cursor { rest: message, line: place }.error("EDN", error),
                    })?;
                    return Ok(Some((place, event)));
                }
                _ => self.other(line, syntax).map_err(|why| HistoryError::at(place, why))?,
            }
        }
    }

    /// Counts a line that is not an event, or returns an error if it cannot safely be skipped.
    fn other(&mut self, line: &str, syntax: Syntax) -> Result<(), String> {
        if has_event(line) || syntax == Syntax::Text && !self.is_in_text {
            return Err(format!(
                "not an event, which has a process, a type, a function and a value: {}",
                excerpt(line)
            ));
        }
        if self.has_events && line.contains("jepsen.core") && line.contains("Running test") {
            return Err("a second test begins here; check the log of each test by itself".into());
        }
        self.is_maelstrom |= line.contains("maelstrom");
        self.is_final |= self.is_maelstrom && line.contains("Waiting for recovery");
        self.other_lines += 1;
        Ok(())
    }

    fn event<'t>(&mut self, text: &'t str, has_end: bool) -> Result<Edn<'t>, ParseError> {
        let mut fields = BTreeMap::new();
        let mut add = |name: &'static str, value| fields.insert(Edn::Key(name.into()), value);
        let (process, rest) = edn::read(text)?;
        let (event_type, rest) = edn::read(rest)?;
        let (f, rest) = edn::read(rest)?;
        let may_be_bare = has_end && rest.trim().is_empty() && event_type.word() != Some("ok");
        let (value, error) = match edn::read(rest) {
            Ok((Edn::Symbol(_), "")) if !has_end => return Err(ParseError::CutOff),
            Ok(both) => both,
            Err(_) if may_be_bare => (Edn::Nil, ""),
            // A nemesis may print arbitrary text.
            Err(_) if process.word() == Some("nemesis") => (Edn::Nil, rest),
            Err(error) => return Err(error),
        };
        let is_rest_of_value = !error.starts_with('\t') && !error.trim().is_empty() && event_type.word() == Some("ok");
        if is_rest_of_value || has_event(error) {
            return Err(ParseError::Wrong(format!("{} stands behind the value", excerpt(error.trim())), error.len()));
        }
        let error = Some(error.trim()).filter(|error| !error.is_empty());
        (self.has_events, self.is_in_text) = (true, error.is_some());
        // Mark only invocations as final: a late response may belong to a read that began before the recovery.
        let is_final = self.is_final && event_type.word() == Some("invoke");
        for (name, value) in [("process", process), ("type", event_type), ("f", f), ("value", value)] {
            add(name, value);
        }
        if let Some(error) = error {
            add("error", edn::read_all(error).unwrap_or(Edn::Str(error.into())));
        }
        if is_final {
            add("final?", Edn::Bool(true));
        }
        Ok(Edn::Map(fields))
    }
}

/// Returns the message part of a line written by one of the [`LOGGERS`].
fn message(line: &str) -> Option<&str> {
    let (_, rest) = LOGGERS.iter().find_map(|logger| line.split_once(logger))?;
    let rest = rest.strip_prefix(':').or(rest.strip_prefix(" - ")).or(rest.strip_prefix([' ', '\t']))?;
    Some(rest.trim_start())
}

/// Returns whether `text` begins like an event: with a number and a keyword, or with a name and an event type.
pub fn is_event(text: &str) -> bool {
    let mut words = text.split_whitespace();
    let (Some(process), Some(second)) = (words.next(), words.next()) else { return false };
    is_type(second) || second.starts_with(':') && process.parse::<i64>().is_ok()
}

fn is_type(word: &str) -> bool {
    matches!(word, ":invoke" | ":ok" | ":fail" | ":info")
}

/// Returns whether a client's event appears anywhere in `line`. This catches events that the parser would miss, as when
/// two lines were joined.
fn has_event(line: &str) -> bool {
    let words = line.split_whitespace();
    let mut triples = words.clone().zip(words.clone().skip(1)).zip(words.skip(2));
    triples.any(|((process, second), f)| process.parse::<u64>().is_ok() && is_type(second) && f.starts_with(':'))
}

/// Returns whether a line of `jepsen.log` holds an event.
pub fn is_logged(line: &str) -> bool {
    message(line).is_some_and(is_event)
}
