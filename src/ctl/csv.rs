//! A parser for CSV records (RFC 4180) with any separator.
//!
//! The `csv` crate treats an unclosed quote as a field that extends to the end of the file. A load would then silently
//! lose all remaining keys, so this parser rejects such a file.

use anyhow::{Result, bail};

/// The parser's state within the current field.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum FieldState {
    #[default]
    Start,
    Unquoted,
    Quoted,
    /// Just after a quote inside a quoted field. The quote closes the field, unless a second quote follows.
    AfterQuote,
}

/// A partially parsed CSV record, which may span several lines.
#[derive(Default)]
pub(super) struct CsvRecord {
    fields: Vec<String>,
    current_field: String,
    state: FieldState,
}

impl CsvRecord {
    /// Parses one line, including its terminator. Returns the record's fields, or `None` if a quoted field continues on
    /// the next line.
    pub fn push(&mut self, line: &str, separator: char) -> Result<Option<Vec<String>>> {
        for letter in line.chars() {
            self.state = match (self.state, letter) {
                (FieldState::Quoted, '"') => FieldState::AfterQuote,
                (FieldState::Start, '"') => FieldState::Quoted,
                (FieldState::Quoted, _) | (FieldState::AfterQuote, '"') => self.push_char(letter, FieldState::Quoted),
                (_, '\r' | '\n') => break,
                _ if letter == separator => self.end_field(),
                (FieldState::AfterQuote, _) => {
                    bail!("text follows a closing quote; a quote within quotes is \"\"");
                }
                (FieldState::Start | FieldState::Unquoted, _) => self.push_char(letter, FieldState::Unquoted),
            };
        }
        if self.has_open_quote() {
            return Ok(None);
        }
        self.end_field();
        Ok(Some(std::mem::take(self).fields))
    }

    /// Returns whether the parser is inside a quoted field that has not been closed yet.
    pub fn has_open_quote(&self) -> bool {
        self.state == FieldState::Quoted
    }

    fn push_char(&mut self, letter: char, state: FieldState) -> FieldState {
        self.current_field.push(letter);
        state
    }

    fn end_field(&mut self) -> FieldState {
        self.fields.push(std::mem::take(&mut self.current_field));
        FieldState::Start
    }
}

/// Returns the `candidates` that occur in `line` outside of quotes.
pub(super) fn unquoted_separators(line: &str, candidates: &[char]) -> Vec<char> {
    let outside = |separator: &char| line.split('"').step_by(2).any(|part| part.contains(*separator));
    candidates.iter().copied().filter(outside).collect()
}
