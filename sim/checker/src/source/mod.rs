//! Reads the events of a history in any supported syntax.
//!
//! Each event is returned with its line, as the map that `history.edn` would contain. Events are parsed one at a time,
//! because holding them all would take many times the size of the file in memory.
//!
//! Invariants:
//! - An event's field names are keywords, and its `:type` is one of the four valid keywords.
//! - The `:process` of a client is a non-negative number, or missing. That of a nemesis is not a number.
//! - Every line is an event, an error or a comment, or is counted by [`Events::other_lines`].

mod cursor;
mod event;
pub mod files;
mod json;
mod keys;
mod log;
mod order;
mod shape;
mod syntax;

use cursor::Cursor;
pub use event::{
    REGISTER_FUNCTIONS, client, error_of_named_process, event_type, function, is_read, operation_name, takes_value,
    time,
};
pub use json::EDN;
pub use keys::{Keys, key_and_value};
pub use order::{exact_time, sort_by_time};
use shape::Shape;
pub use syntax::Syntax;

use crate::{
    edn::{self, Edn},
    history::HistoryError,
};

/// An event and its zero-based line.
type Found<'t> = Result<Option<(usize, Edn<'t>)>, HistoryError>;

/// The text of a history, and the order in which its events are read.
#[derive(Clone, Copy)]
pub struct Source<'t> {
    pub text: &'t str,
    /// The positions of the events in reading order, or `None` for file order. The text itself is never reordered, so
    /// that messages refer to the file's real line numbers.
    pub order: Option<&'t [Place<'t>]>,
}

impl<'t> From<&'t str> for Source<'t> {
    fn from(text: &'t str) -> Self {
        Self { text, order: None }
    }
}

/// The reader's state just before an event, which allows seeking back to it.
#[derive(Clone, Copy)]
pub struct Place<'t> {
    cursor: Cursor<'t>,
    is_open: bool,
}

/// An iterator over the events of a text. It ends after the first error.
pub struct Events<'t> {
    cursor: Cursor<'t>,
    syntax: Option<Syntax>,
    /// Whether a bracket was opened and not closed yet.
    is_open: bool,
    log: log::Log,
    shape: Shape,
    /// The positions of the remaining events, if they are read in sorted order.
    order: Option<&'t [Place<'t>]>,
}

impl<'t> Events<'t> {
    /// Creates an iterator at the first event of `source`, skipping any comments before it.
    pub fn new(source: impl Into<Source<'t>>) -> Self {
        let Source { text, order } = source.into();
        let mut cursor = Cursor::new(text);
        cursor.skip_comments();
        let syntax = Syntax::of(cursor.rest);
        let events = |shape| Self { syntax, cursor, is_open: false, log: log::Log::default(), shape, order };
        events(Shape::of(events(Shape::Plain).map_while(Result::ok).map(|(_, event)| event)))
    }

    /// Returns the detected syntax, or `None` if it is unknown.
    pub fn syntax(&self) -> Option<Syntax> {
        self.syntax
    }

    /// Returns the number of log lines read so far that were not events.
    pub fn other_lines(&self) -> usize {
        self.log.other_lines
    }

    /// Returns the number of the last line if it has no line ending, which means that it may have been truncated.
    pub fn unfinished_line(&self) -> Option<usize> {
        self.log.unfinished_line
    }

    fn place(&self) -> Place<'t> {
        Place { cursor: self.cursor, is_open: self.is_open }
    }

    fn read(&mut self) -> Found<'t> {
        if let Some(order) = &mut self.order {
            let Some(place) = order.split_off_first() else { return Ok(None) };
            self.cursor = place.cursor;
            self.is_open = place.is_open;
        }
        let found = match self.syntax {
            Some(Syntax::Edn | Syntax::KvMap) => self.next_value(false),
            Some(Syntax::JsonLines | Syntax::JsonArray) => self.next_value(true),
            Some(syntax @ (Syntax::Text | Syntax::Log)) => self.log.next_event(&mut self.cursor, syntax),
            None if self.cursor.rest.is_empty() => Ok(None),
            None => Err(HistoryError::Format),
        };
        let Some((line, value)) = found? else { return Ok(None) };
        let mut event = event::normal(value).map_err(|why| HistoryError::at(line, why))?;
        self.shape.normalize(&mut event).map_err(|why| HistoryError::at(line, why))?;
        Ok(Some((line, event)))
    }

    /// Parses the next EDN or JSON value. The values may be enclosed in brackets, or simply follow each other.
    fn next_value(&mut self, is_json: bool) -> Found<'t> {
        let notation = if is_json { "JSON" } else { "EDN" };
        loop {
            let rest = edn::skip_blanks(self.cursor.rest).map_err(|error| self.cursor.error(notation, error))?;
            self.cursor.go_on(rest);
            let Some(inner) = rest.strip_prefix(if self.is_open { [']', ')'] } else { ['[', '('] }) else { break };
            self.cursor.go_on(inner);
            self.is_open = !self.is_open;
        }
        let Cursor { rest, line } = self.cursor;
        match rest {
            "" if self.is_open => {
                Err(HistoryError::at(line, "the vector of events has no end, so the file was cut off; add a ] to it"))
            }
            "" => Ok(None),
            _ => {
                let read = if is_json { json::read(rest) } else { edn::read(rest) };
                let (value, rest) = read.map_err(|error| self.cursor.error(notation, error))?;
                self.cursor.go_on(rest);
                Ok(Some((line, value)))
            }
        }
    }
}

impl<'t> Iterator for Events<'t> {
    type Item = Result<(usize, Edn<'t>), HistoryError>;

    fn next(&mut self) -> Option<Self::Item> {
        self.read().inspect_err(|_| (self.cursor.rest, self.is_open) = ("", false)).transpose()
    }
}
