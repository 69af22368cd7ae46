//! The events of a `history.edn`, one after the other or in one vector, with their lines.
//!
//! They are parsed one at a time: all at once would take many times the memory of the file.

use clojure_reader::edn::{self, Edn};

use crate::{history::HistoryError, linear::without_comments};

/// The events of a text.
pub struct Events<'t> {
    rest: &'t str,
    /// The line at which `rest` begins, from 0.
    line: usize,
    /// Whether a bracket was opened and not closed yet.
    is_open: bool,
}

impl<'t> Events<'t> {
    /// Begins at the first event of `text`.
    pub fn new(text: &'t str) -> Self {
        let (line, rest) = without_comments(text);
        let mut events = Self { rest, line, is_open: false };
        events.skip_blanks();
        if let Some(inner) = events.rest.strip_prefix(['[', '(']) {
            (events.rest, events.is_open) = (inner, true);
        }
        events
    }

    /// Goes on to `rest`, which is the end of the present rest.
    fn go_on(&mut self, rest: &'t str) {
        let passed = &self.rest[..self.rest.len() - rest.len()];
        self.line += passed.matches('\n').count();
        self.rest = rest;
    }

    /// Skips spaces, commas and comments.
    fn skip_blanks(&mut self) {
        loop {
            let rest = self.rest.trim_start_matches(|letter: char| letter.is_whitespace() || letter == ',');
            self.go_on(rest);
            if !rest.starts_with(';') {
                return;
            }
            self.go_on(rest.find('\n').map_or("", |end| &rest[end..]));
        }
    }

    /// The error `why`, after which nothing is read.
    fn fail(&mut self, line: usize, why: String) -> Option<Result<(usize, Edn<'t>), HistoryError>> {
        (self.rest, self.is_open) = ("", false);
        Some(Err(HistoryError::at(line, why)))
    }
}

impl<'t> Iterator for Events<'t> {
    type Item = Result<(usize, Edn<'t>), HistoryError>;

    fn next(&mut self) -> Option<Self::Item> {
        self.skip_blanks();
        let line = self.line;
        if self.is_open && self.rest.starts_with([']', ')']) {
            (self.rest, self.is_open) = ("", false);
        }
        match edn::read(self.rest) {
            _ if self.rest.is_empty() && self.is_open => self.fail(line, "the vector of events has no end".into()),
            _ if self.rest.is_empty() => None,
            Ok((event, rest)) => {
                self.go_on(rest);
                Some(Ok((line, event)))
            }
            Err(error) => self.fail(line + error.line.map_or(0, |line| line - 1), format!("not EDN: {:?}", error.code)),
        }
    }
}
