//! Interns strings for the page, because a run repeats the same few thousand texts a hundred thousand times.

use std::collections::BTreeMap;

/// The index of an interned string.
pub type Word = usize;

/// A table of interned strings.
#[derive(Default)]
pub struct Words(BTreeMap<String, Word>);

impl Words {
    /// Interns `text` and returns its index.
    pub fn of(&mut self, text: impl Into<String>) -> Word {
        let next = self.0.len();
        *self.0.entry(text.into()).or_insert(next)
    }

    /// Returns all strings, ordered by index.
    pub fn into_list(self) -> Vec<String> {
        let mut list = vec![String::new(); self.0.len()];
        self.0.into_iter().for_each(|(text, number)| list[number] = text);
        list
    }
}
