//! Detects the syntax of a file from its beginning. The file name is not used, because a pipe has none.

use super::{cursor::Cursor, log};
use crate::{edn, text::BYTE_ORDER_MARK};

/// The supported syntaxes of history files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, strum::Display)]
pub enum Syntax {
    /// A sequence of JSON objects.
    #[strum(to_string = "history.jsonl")]
    JsonLines,
    /// A JSON array of objects, as elle-cli accepts.
    #[strum(to_string = "JSON array")]
    JsonArray,
    /// Jepsen's `history.edn`.
    #[default]
    #[strum(to_string = "Jepsen history.edn")]
    Edn,
    /// The EDN of Porcupine's tests, in which `""` means a missing key.
    #[strum(to_string = "kv map history")]
    KvMap,
    /// Jepsen's `history.txt`: process, type, function and value on each line.
    #[strum(to_string = "Jepsen history.txt")]
    Text,
    /// `jepsen.log`, which mixes such lines with other log messages.
    #[strum(to_string = "jepsen.log")]
    Log,
}

impl Syntax {
    /// Detects the syntax of `text`, whose leading comments must already have been skipped.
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

    /// Returns whether this is one of the JSON syntaxes.
    pub fn is_json(self) -> bool {
        matches!(self, Self::JsonLines | Self::JsonArray)
    }
}
