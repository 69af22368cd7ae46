//! A parser for CSV records (RFC 4180) with any separator.
//!
//! The `csv` crate treats an unclosed quote as a field that extends to the end of the file. A load would then silently
//! lose all remaining keys, so this parser rejects such a file.

/// The parser's state within the current field.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Place {
    #[default]
    Start,
    Bare,
    Quoted,
    /// Just after a quote inside a quoted field. The quote closes the field, unless a second quote follows.
    Closed,
}

/// A partially parsed CSV record, which may span several lines.
#[derive(Default)]
pub(super) struct Record {
    fields: Vec<String>,
    field: String,
    place: Place,
}

impl Record {
    /// Parses one line, including its terminator. Returns the record's fields, or `None` if a quoted field continues on
    /// the next line.
    pub fn push(&mut self, line: &str, separator: char) -> Result<Option<Vec<String>>, String> {
        for letter in line.chars() {
            self.place = match (self.place, letter) {
                (Place::Quoted, '"') => Place::Closed,
                (Place::Start, '"') => Place::Quoted,
                (Place::Quoted, _) | (Place::Closed, '"') => self.keep(letter, Place::Quoted),
                (_, '\r' | '\n') => break,
                _ if letter == separator => self.end_field(),
                (Place::Closed, _) => return Err("text follows a closing quote; a quote within quotes is \"\"".into()),
                (Place::Start | Place::Bare, _) => self.keep(letter, Place::Bare),
            };
        }
        if self.is_open() {
            return Ok(None);
        }
        self.end_field();
        Ok(Some(std::mem::take(self).fields))
    }

    /// Returns whether the parser is inside a quoted field that has not been closed yet.
    pub fn is_open(&self) -> bool {
        self.place == Place::Quoted
    }

    fn keep(&mut self, letter: char, place: Place) -> Place {
        self.field.push(letter);
        place
    }

    fn end_field(&mut self) -> Place {
        self.fields.push(std::mem::take(&mut self.field));
        Place::Start
    }
}

/// Returns the `candidates` that occur in `line` outside of quotes.
pub(super) fn separators(line: &str, candidates: &[char]) -> Vec<char> {
    let outside = |separator: &char| line.split('"').step_by(2).any(|part| part.contains(*separator));
    candidates.iter().copied().filter(outside).collect()
}
