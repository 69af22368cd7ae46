//! Records of CSV, as RFC 4180 has them, with any separator.
//!
//! The crate `csv` takes a quote that is never closed for a field that reaches to the end of the file. A load would
//! then lose all further keys silently, so this reader refuses it.

/// The place within a field.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Place {
    #[default]
    Start,
    Bare,
    Quoted,
    /// Behind a quote in a quoted field: it ends the field, unless another one follows.
    Closed,
}

/// A record that is being read.
#[derive(Default)]
pub(super) struct Record {
    fields: Vec<String>,
    field: String,
    place: Place,
}

impl Record {
    /// Takes a line with its end. Gives the fields, unless a quoted one goes on in the next line.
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

    /// Whether a quoted field waits for its closing quote.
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

/// Those of `candidates` that stand in `line` outside of quotes.
pub(super) fn separators(line: &str, candidates: &[char]) -> Vec<char> {
    let outside = |separator: &char| line.split('"').step_by(2).any(|part| part.contains(*separator));
    candidates.iter().copied().filter(outside).collect()
}
