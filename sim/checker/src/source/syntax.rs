//! The syntax of a file, which its beginning shows. Its name does not count, since a pipe has none.

use std::fmt;

use super::{cursor::Cursor, log};
use crate::{edn, text::BYTE_ORDER_MARK};

/// The ways to write events down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Syntax {
    /// Objects of JSON, one after the other.
    JsonLines,
    /// The same in an array, as elle-cli takes them.
    JsonArray,
    /// Jepsen's `history.edn`.
    Edn,
    /// The same as Porcupine's tests have it, where `""` is a missing key.
    KvMap,
    /// Jepsen's `history.txt`: process, type, function and value on each line.
    Text,
    /// `jepsen.log`, which has such lines among others.
    Log,
}

impl Syntax {
    /// The syntax of a text that begins with no comment.
    pub(super) fn of(text: &str) -> Option<Self> {
        let mut lines = Cursor::new(text);
        let start = text.trim_start_matches(BYTE_ORDER_MARK).trim_start();
        let first = Cursor::new(start).next_line()?.0;
        let inner = start.strip_prefix(['[', '(']);
        let event = edn::skip_blanks(inner.unwrap_or(start)).unwrap_or_default();
        match event.strip_prefix('{').map(str::trim_start) {
            _ if first.starts_with("{:process ") && first.contains(", :key \"") => Some(Self::KvMap),
            Some(fields) if fields.starts_with([':', ';', ',']) => Some(Self::Edn),
            Some(_) if inner.is_some() => Some(Self::JsonArray),
            Some(_) => Some(Self::JsonLines),
            None if event.starts_with('#') => Some(Self::Edn),
            None if log::is_event(first) => Some(Self::Text),
            None if std::iter::from_fn(|| lines.next_line()).any(|(line, _)| log::is_logged(line)) => Some(Self::Log),
            None => inner.map(|_| Self::Edn),
        }
    }

    /// Whether it is JSON.
    pub fn is_json(self) -> bool {
        matches!(self, Self::JsonLines | Self::JsonArray)
    }
}

impl fmt::Display for Syntax {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::JsonLines => "history.jsonl",
            Self::JsonArray => "JSON array",
            Self::Edn => "Jepsen history.edn",
            Self::KvMap => "kv map history",
            Self::Text => "Jepsen history.txt",
            Self::Log => "jepsen.log",
        })
    }
}
